"""Parity of language model teachers with plain Transformers."""

from __future__ import annotations

import numpy as np
import pytest
import transformers as hf
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, processors

from fedkd.errors import ModelError
from fedkd.models.determinism import fork_rng
from fedkd.models.teachers.base import TeacherContext
from fedkd.models.teachers.prompt import CausalLMTeacher
from tests.errors import raises
from tests.teachers.likelihood import probability

WORDS = ["text", "label", "very", "not", "bad", "good", "day"]
TEXTS = ["good", "very very bad day not good", "bad day"]
SIZES = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
SIZES |= {"num_key_value_heads": 2, "head_dim": 8, "intermediate_size": 16, "pad_token_id": 0}
ARCHITECTURES = {
    "llama": {},
    "gpt2": {},
    "gemma2": {"sliding_window": 3},
    "mamba": {},
    "lfm2": {"layer_types": ["conv", "full_attention"]},
    "jamba": {"attn_layer_period": 2, "attn_layer_offset": 1, "use_mamba_kernels": False},
    "qwen3_5_text": {
        "layer_types": ["linear_attention", "full_attention"],
        "linear_num_key_heads": 1,
        "linear_num_value_heads": 1,
    },
    "t5": {"decoder_start_token_id": 0, "d_ff": 16, "num_decoder_layers": 1},
    "bart": {"decoder_layers": 1, "encoder_ffn_dim": 16, "decoder_ffn_dim": 16, "init_std": 0.3},
}


def save(folder, kind, auto_class, **settings):
    """Save a random model whose tokenizer adds <s> and </s> and splits a space from digits."""
    tokens = ["<pad>", "<s>", "</s>", "<unk>", *"▁:012", *WORDS, *(f"▁{word}" for word in WORDS)]
    core = Tokenizer(models.Unigram([(token, -1.0) for token in tokens], 3))
    core.normalizer, core.pre_tokenizer = normalizers.Lowercase(), pre_tokenizers.Metaspace()
    core.post_processor = processors.TemplateProcessing(
        "<s> $A </s>", "<s> $A </s> $B </s>", [("<s>", 1), ("</s>", 2)]
    )
    tokenizer = hf.PreTrainedTokenizerFast(
        tokenizer_object=core, pad_token="<pad>", bos_token="<s>", unk_token="<unk>"
    )
    tokenizer.chat_template = "<s>{% for m in messages %}{{ m.content }} 2:{% endfor %}"
    tokenizer.save_pretrained(folder)
    config = hf.AutoConfig.for_model(
        kind, vocab_size=len(tokens), initializer_range=0.3, **SIZES, **settings
    )
    with fork_rng(0):
        model = auto_class.from_config(config).eval()
    model.save_pretrained(folder)
    return model, tokenizer


@pytest.mark.parametrize("kind", ARCHITECTURES)
def test_whole_labels_match_uncached_forward_passes(kind, tmp_path):
    """Covers labels that begin alike, a BOS token and digits."""
    seq2seq = kind in ("t5", "bart")
    auto_class = hf.AutoModelForSeq2SeqLM if seq2seq else hf.AutoModelForCausalLM
    model, tokenizer = save(tmp_path, kind, auto_class, **ARCHITECTURES[kind])
    teacher = CausalLMTeacher(name=str(tmp_path), instruction="", batch_size=2)
    labels = ("0", "1", "very bad", "very good", "not very bad", "good")
    answers = tokenizer(list(labels), add_special_tokens=False).input_ids
    prompts = tokenizer([f"Text: day\nLabel: 1\n\nText: {t}\nLabel:" for t in TEXTS]).input_ids
    expected = [[probability(model, p if seq2seq else p[:-1], a) for a in answers] for p in prompts]
    for count in (2, 6):  # batches of texts, and one cache per text
        mass, _ = teacher.score(TEXTS, TeacherContext(labels[:count], (("day", 1),)))
        np.testing.assert_allclose(mass, np.array(expected)[:, :count], rtol=1e-4)


def test_chat_template_and_nested_labels(tmp_path):
    model, tokenizer = save(tmp_path, "llama", hf.AutoModelForCausalLM)
    teacher, context = CausalLMTeacher(name=str(tmp_path), chat=True), TeacherContext(("1", "10"))
    message = {"role": "user", "content": teacher.format_prompts(["day"], context)[0]}
    prompt = tokenizer.apply_chat_template([message], add_generation_prompt=True)["input_ids"]
    answer = tokenizer.convert_tokens_to_ids(["1", "0"])
    one, ten = probability(model, prompt, answer[:1]), probability(model, prompt, answer)
    np.testing.assert_allclose(teacher.score(["day"], context)[0], [[one - ten, ten]], rtol=1e-4)
    with raises(ModelError, key="teacher.verbalizer", value="joy"):
        teacher.score(["day"], TeacherContext(("bad", "joy")))
