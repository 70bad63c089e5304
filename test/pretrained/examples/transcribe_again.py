"""Computes both models' loss on the held-out clips, and transcribes two on which they differ with transformers' pipeline."""

import json
from pathlib import Path

import soundfile
import soxr
import torch
from transformers import pipeline


def read_sound(row):
    samples, rate = soundfile.read(row["clip"], dtype="float32")
    return soxr.resample(samples, rate, 16_000)


@torch.no_grad()
def loss_of(transcribe, row):
    if "encoded" not in row:
        features = transcribe.feature_extractor(read_sound(row), sampling_rate=16_000, return_tensors="pt").input_features
        row["encoded"] = transcribe.model.get_encoder()(features)
    transcribe.tokenizer.set_prefix_tokens(language="en", task="transcribe", predict_timestamps=False)
    labels = torch.tensor([transcribe.tokenizer(f" {row['reference']}").input_ids[1:]])
    return transcribe.model(encoder_outputs=row["encoded"], labels=labels).loss.item()


report = json.loads(Path("runs/whisper/output/report.json").read_text())
changed = [row for row in report["clips"] if row["before"] != row["after"]][:2]
result = {"pipeline": [], "reported": [], "loss": {}}
for name, model in {"before": "openai/whisper-tiny", "after": "runs/whisper/pretrained"}.items():
    transcribe = pipeline("automatic-speech-recognition", model)
    for row in changed:
        # The pipeline's default is a beam search, and the example decodes greedily.
        text = transcribe(read_sound(row), generate_kwargs={"language": "en", "num_beams": 1})["text"]
        result["pipeline"].append(text.strip())
        result["reported"].append(row[name])
    result["loss"][name] = sum(loss_of(transcribe, row) for row in report["clips"]) / len(report["clips"])
print(json.dumps(result))
