"""Use a language model behind an OpenAI-compatible endpoint as a teacher.

Set ``OPENAI_BASE_URL``, such as http://localhost:8000/v1, ``OPENAI_MODEL`` and any
``OPENAI_API_KEY``. Then pass ``predict`` in ``teachers``, or add this directory to PYTHONPATH and
set ``model = "callable"`` and ``function = "chat_api_teacher:predict"`` under ``[teacher]``.

fedkd sends the function only public texts, and keeps its answers if the endpoint fails.
"""

import os

import httpx

LABELS = ("billing", "delivery", "login")  # Each must be one token for the model.
INSTRUCTION = f"Classify the ticket. Answer with one of these words: {', '.join(LABELS)}."


def predict(texts: list[str]) -> list[dict[str, float]]:
    """Return the log-probabilities of the labels among each answer's likeliest first tokens."""
    key = os.environ.get("OPENAI_API_KEY")
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    with httpx.Client(base_url=os.environ["OPENAI_BASE_URL"], headers=headers, timeout=60) as api:
        return [ask(api, text) for text in texts]


def ask(api: httpx.Client, text: str) -> dict[str, float]:
    """Ask about one text. fedkd adds up spellings such as " Login", and skips an empty answer."""
    request = {
        "model": os.environ["OPENAI_MODEL"],
        "messages": [{"role": "system", "content": INSTRUCTION}, {"role": "user", "content": text}],
        "max_tokens": 1,
        "logprobs": True,
        "top_logprobs": 20,
    }
    (choice,) = api.post("chat/completions", json=request).raise_for_status().json()["choices"]
    tokens = (choice["logprobs"] or {}).get("content") or [
        {"top_logprobs": []}
    ]  # A refusal has none.
    likeliest = tokens[0]["top_logprobs"]
    return {t["token"]: t["logprob"] for t in likeliest if t["token"].strip().lower() in LABELS}
