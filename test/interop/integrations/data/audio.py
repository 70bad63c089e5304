"""Writes sound files into a folder, with what soundfile and librosa compute from them. It prints the list of cases as JSON."""

import json
import sys
from pathlib import Path

import librosa
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import soundfile

folder = Path(sys.argv[1])
speech = Path(sys.argv[2])
random = np.random.default_rng(0)


def signal(rate: int, channels: int, seconds: float) -> np.ndarray:
    """Returns a sweep over all frequencies in white noise, which differs between the channels."""
    time = np.arange(int(rate * seconds)) / rate
    sweep = 0.5 * np.sin(np.pi * rate / 2 / seconds * time**2)
    return sweep[:, None] + random.uniform(-0.3, 0.3, (len(time), channels))


def save(name: str, values: np.ndarray) -> str:
    np.ascontiguousarray(values, dtype="<f4").tofile(folder / f"{name}.f32")
    return f"{name}.f32"


decoded = []
WAV_TYPES = ["PCM_U8", "PCM_16", "PCM_24", "PCM_32", "FLOAT", "DOUBLE", "ALAW", "ULAW"]
for container, subtypes in {"WAV": WAV_TYPES, "WAVEX": WAV_TYPES, "RF64": WAV_TYPES, "FLAC": ["PCM_S8", "PCM_16", "PCM_24"]}.items():
    for subtype in subtypes:
        for rate, channels in [(8000, 1), (44100, 2), (96001, 6)]:
            name = f"{container}-{subtype}-{channels}"
            if container == "FLAC" and rate == 96001:
                rate = 96010
            with soundfile.SoundFile(folder / name, "w", rate, channels, subtype, format=container) as file:
                file.title = "odd"
                file.write(signal(rate, channels, 0.3001))
            values, _ = soundfile.read(folder / name, always_2d=True)
            decoded.append({"file": name, "rate": rate, "expected": save(name, values.mean(axis=1))})

refused = []
for container, subtype in [("MP3", None), ("OGG", "VORBIS"), ("AIFF", None), ("WAV", "IMA_ADPCM"), ("WAV", "GSM610")]:
    refused.append(f"{container}-{subtype}")
    soundfile.write(folder / refused[-1], signal(8000, 1, 0.3), 8000, subtype, format=container)

features = []
voice, _ = soundfile.read(speech)
for source, rate, channels, target, seconds, mels, fft, hop in [
    ("speech", 8000, 1, 8000, 1.5, 40, 256, 80),
    ("speech", 8000, 1, 16000, 1.0, 80, 400, 160),
    ("speech", 44100, 1, 16000, 0.5, 40, 512, 160),
    ("sweep", 22050, 1, 22050, 1.0, 128, 2048, 512),
    ("sweep", 48000, 2, 16000, 0.5, 64, 400, 160),
    ("sweep", 44100, 2, 16000, 1.0, 40, 512, 163),
    ("sweep", 44101, 1, 8000, 1.0, 40, 256, 80),
    ("sweep", 11025, 1, 16000, 1.0, 40, 512, 160),
]:
    name = f"{source}-{rate}-{target}.flac"
    original = librosa.resample(voice, orig_sr=8000, target_sr=rate) if source == "speech" else signal(rate, channels, 0.8)
    soundfile.write(folder / name, original, rate)
    clip = librosa.util.fix_length(librosa.load(folder / name, sr=target)[0], size=round(seconds * target))
    decibels = librosa.power_to_db(librosa.feature.melspectrogram(y=clip, sr=target, n_fft=fft, hop_length=hop, n_mels=mels))
    features.append(
        {
            "file": name,
            "isResampled": rate != target,
            "options": f"sample-rate={target}&duration={seconds}",
            "melOptions": f"mels={mels}&fft={fft}&hop={hop}&mean=0&std=1",
            "waveform": save(f"{name}-waveform", clip),
            "decibels": save(f"{name}-decibels", decibels),
        }
    )

# This is the layout that the `datasets` library writes for an Audio column.
described = {"audio": {"sampling_rate": 8000, "_type": "Audio"}, "label": {"names": ["wav", "flac"], "_type": "ClassLabel"}}
audio = [{"bytes": (folder / name).read_bytes(), "path": name} for name in ["WAV-PCM_16-1", "FLAC-PCM_16-1"]]
table = pa.table({"speaker": [7, 8], "audio": audio, "label": [0, 1]})
pq.write_table(table.replace_schema_metadata({"huggingface": json.dumps({"info": {"features": described}})}), folder / "clips.parquet")

print(json.dumps({"decoded": decoded, "refused": refused, "features": features}))
