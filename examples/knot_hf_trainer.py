"""KNOT in a Hugging Face Trainer, with soft labels as `labels`. Needs `pip install accelerate`."""

from tempfile import TemporaryDirectory

import torch
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

from fedkd.losses import cost_matrix, knot_loss

torch.manual_seed(0)
cost = cost_matrix([-1, 0, 1])  # negative, neutral, positive
# Use your tokenized texts, your teachers' soft labels and a pretrained model here.
input_ids = torch.randint(1, 4, (128, 4))
probs = 0.1 + 0.7 * torch.eye(3)[input_ids[:, 0] - 1]
dataset = torch.utils.data.StackDataset(input_ids=input_ids, labels=probs)
sizes = {"vocab_size": 4, "hidden_size": 24, "intermediate_size": 24, "num_hidden_layers": 1}
model = BertForSequenceClassification(BertConfig(num_labels=3, **sizes))


class KNOTTrainer(Trainer):
    """A Trainer that minimizes the transport cost to the soft labels."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        """Return the mean loss of a batch."""
        outputs = model(**{key: value for key, value in inputs.items() if key != "labels"})
        loss = knot_loss(outputs.logits, inputs["labels"], cost)
        return (loss, outputs) if return_outputs else loss


with TemporaryDirectory() as output_dir:
    args = TrainingArguments(output_dir, learning_rate=0.01, save_strategy="no", report_to="none")
    trainer = KNOTTrainer(model, args, train_dataset=dataset)
    trainer.model_accepts_loss_kwargs = False  # Trainer then averages accumulated gradients
    trainer.train()
    predictions = trainer.predict(dataset).predictions.argmax(axis=1)

agreement = (predictions == probs.argmax(dim=1).numpy()).mean()
print(f"Agreement with the teachers: {agreement:.0%}")
