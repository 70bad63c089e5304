"""Fine-tunes Whisper's decoder on a folder of clips, and reports the word error rate before and after. See docs/train/examples.md.

mesh train fine_tune_whisper.py --trainers 2 --out runs/whisper -- clips

Each NAME.wav or NAME.flac in the folder and its subfolders has its transcript in NAME.txt.
"""

import argparse
import json
import random
from pathlib import Path
from typing import NamedTuple

import jiwer
import numpy as np
import soundfile
import soxr
import torch
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader
from transformers import WhisperForConditionalGeneration, WhisperProcessor, get_linear_schedule_with_warmup, logging

import gradmesh

RATE_HZ = 16_000
WINDOW_SECONDS = 30

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path, help="a folder of WAV or FLAC files, each with a .txt file of the same name")
parser.add_argument("--model", default="openai/whisper-tiny", help="the name or the folder of a multilingual Whisper model")
parser.add_argument("--language", default="en", help="the code of the clips' language")
parser.add_argument("--epochs", type=int, default=1)
parser.add_argument("--batch", type=int, default=4)
parser.add_argument("--lr", type=float, default=3e-5)
args = parser.parse_args()
torch.manual_seed(1)
if min(args.epochs, args.batch, args.lr) <= 0:
    parser.error("--epochs, --batch and --lr must be above 0")


class Clip(NamedTuple):
    path: Path
    text: str


def read_sound(path: Path) -> np.ndarray:
    samples, rate = soundfile.read(path, dtype="float32", always_2d=True)
    return soxr.resample(samples.mean(axis=1), rate, RATE_HZ)


def find_clips(folder: Path) -> list[Clip]:
    """Reads every file once, so that a damaged one is found before the training starts."""
    paths = sorted(path for path in folder.rglob("*") if path.suffix.lower() in (".wav", ".flac") and not path.name.startswith("."))
    if not paths:
        parser.error(f"{folder} is not a folder with WAV or FLAC files")
    clips = []
    for path in paths:
        try:
            text = " ".join(path.with_suffix(".txt").read_text(encoding="utf-8-sig").split())
            seconds = len(read_sound(path)) / RATE_HZ
        except (OSError, UnicodeDecodeError, soundfile.SoundFileError) as error:
            parser.error(f"cannot read {path} with its transcript: {error}")
        if not text or seconds == 0:
            parser.error(f"{path} or its transcript is empty")
        if seconds <= WINDOW_SECONDS:
            clips.append(Clip(path, text))
    print(f"{len(paths) - len(clips)} of {len(paths)} clips are longer than {WINDOW_SECONDS} seconds and are left out")
    return clips


def load_model() -> WhisperForConditionalGeneration:
    return WhisperForConditionalGeneration.from_pretrained(args.model, dtype=torch.float32)


def normalize(text: str) -> str:
    """Removes case and punctuation as Whisper's paper does, and in English also differences such as 'seven' and '7'."""
    tokenizer = processor.tokenizer
    return (tokenizer.normalize(text) if args.language == "en" else tokenizer.basic_normalize(text)).strip()


def features_of(clips: list[Clip]) -> torch.Tensor:
    return processor.feature_extractor([read_sound(clip.path) for clip in clips], sampling_rate=RATE_HZ, return_tensors="pt").input_features


def labels_of(clip: Clip) -> torch.Tensor:
    # Whisper begins a text with a space. The model adds the first token, which starts the transcript, by itself.
    return torch.tensor(processor.tokenizer(f" {clip.text}").input_ids[1:])


def collate(clips: list[Clip]) -> dict[str, torch.Tensor]:
    labels = pad_sequence([labels_of(clip) for clip in clips], batch_first=True, padding_value=-100)
    return {"input_features": features_of(clips), "labels": labels}


clips = find_clips(args.folder)
logging.set_verbosity_error()
logging.disable_progress_bar()
try:
    processor = WhisperProcessor.from_pretrained(args.model)
    model = load_model()
except (OSError, ValueError) as error:
    parser.error(f"cannot load the model {args.model}: {str(error).splitlines()[0]}")
if f"<|{args.language}|>" not in getattr(model.generation_config, "lang_to_id", {}):
    parser.error(f"{args.model} has no language '{args.language}'; use a multilingual model and a code such as en or de")
processor.tokenizer.set_prefix_tokens(language=args.language, task="transcribe", predict_timestamps=False)
model.generation_config.update(language=args.language, task="transcribe")
for clip in clips:
    if len(labels_of(clip)) > model.config.max_target_positions:
        parser.error(f"the transcript of {clip.path} has more than {model.config.max_target_positions} tokens; split the clip")

# A quarter of the sentences are held out with all their recordings, so that the model is not tested on a text that it was trained on.
sentences = sorted({normalize(clip.text) for clip in clips})
if len(sentences) < 4:
    parser.error(f"{args.folder} has {len(sentences)} different transcripts of usable clips, but training and testing need at least 4")
held_out = set(random.Random(0).sample(sentences, len(sentences) // 4))
train = [clip for clip in clips if normalize(clip.text) not in held_out]
test = [clip for clip in clips if normalize(clip.text) in held_out]

# The encoder always computes 30 seconds, so its backward pass would be most of the work. The embeddings would be most of the traffic.
model.freeze_encoder()
model.get_input_embeddings().requires_grad_(False)
loader = DataLoader(train, args.batch, shuffle=True, collate_fn=collate)
optimizer = torch.optim.AdamW([parameter for parameter in model.parameters() if parameter.requires_grad], args.lr)
steps = args.epochs * len(loader)
scheduler = get_linear_schedule_with_warmup(optimizer, steps // 10, steps)

job = gradmesh.attach(model.train(), optimizer, scheduler, processor)
for _epoch in job.epochs(args.epochs):
    for step in job.steps(loader):
        for batch in step:
            model(**batch, use_cache=False).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()

models = {"before": load_model(), "after": model.eval()}
rows = []
for clip in test:
    with torch.no_grad():
        # The encoder has not changed, so both models use one result.
        encoded = model.get_encoder()(features_of([clip]))
    row = {"clip": str(clip.path), "reference": clip.text}
    for name, version in models.items():
        tokens = version.generate(encoder_outputs=encoded, language=args.language, task="transcribe")
        row[name] = processor.decode(tokens[0], skip_special_tokens=True).strip()
    rows.append(row)

references = [normalize(row["reference"]) for row in rows]
rates = {name: jiwer.wer(references, [normalize(row[name]) for row in rows]) for name in models}
Path(job.output_dir, "report.json").write_text(json.dumps({"word_error_rate": rates, "clips": rows}, indent=2))
print(
    f"word error rate on {len(test)} held-out clips: {rates['before']:.1%} before and {rates['after']:.1%} after training on {len(train)}"
)
