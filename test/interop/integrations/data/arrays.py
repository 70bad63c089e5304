"""Writes arrays, HDF5 files and tokenizers into a folder, and prints what gradmesh should read from them."""

import io
import json
import os
import sys

import h5py
import numpy as np
from PIL import Image
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, processors, trainers

os.chdir(sys.argv[1])
rng = np.random.default_rng(1)
cases: dict[str, dict] = {}
refused: dict[str, str] = {}


def expect(uri, x, y, test=0, names=None):
    x = np.asarray(x)
    cases[uri] = {"x": x.astype("f4").ravel().tolist(), "y": np.asarray(y).ravel().tolist(), "test": test, "names": names}


def save(folder, **arrays):
    os.mkdir(folder)
    for name, array in arrays.items():
        np.save(f"{folder}/{name}.npy", array)


x = rng.normal(size=(12, 2, 3, 2)).astype("f4") * 40
y = np.arange(12) % 3
words = np.array(["cat", "dög", "🦊"])

for i, dtype in enumerate(["?", "i1", "u1", "<i2", ">u2", ">i4", "<u4", ">i8", "<i8", "<u8", "<f2", ">f2", ">f4", ">f8"]):
    values = (abs(x) if "u" in dtype else x).astype(dtype)
    save(f"dtype{i}", X=np.asfortranarray(values) if i % 2 else values, y=y)
    expect(f"dtype{i}", values, y)
    with h5py.File(f"dtype{i}.h5", "w") as file:
        file["data"], file["label"] = values, y.astype("f4")
    expect(f"dtype{i}.h5", values, y)

save("names", train_images=x, train_labels=words[y], test_images=x[:3], test_labels=np.char.encode(words[y[:3]]))
expect("names", x, y, 3, words.tolist())
for name, write in [("stored", np.savez), ("deflated", np.savez_compressed)]:
    write(f"{name}.npz", x_train=x, y_train=y, x_test=x[:5], y_test=y[:5], meta=np.array({"a": 1}), classes=words)
    expect(f"{name}.npz", x, y, 5, words.tolist())
np.savez("unnamed.npz", x, y)
expect("unnamed.npz", x, y)
os.mkdir("shards")
for i in range(12):
    np.savez_compressed(f"shards/train-{i}.npz", image=x[i : i + 1], target=y[i : i + 1])
expect("shards", x, y)
records = np.zeros(12, np.dtype([("it's", "i1"), ("features", "f8", (2, 3, 2)), ("label", "i2")], align=True))
records["features"], records["label"] = x, y
np.save("records.npy", records)
expect("records.npy", x, y)
save("objects", x=x, y=np.array([{}] * 12))
refused["objects"] = r"y\.npy: holds Python objects"

with h5py.File("groups.h5", "w") as file:
    for split, count in [("train", 12), ("val", 4)]:
        file.create_dataset(f"{split}/images", data=x[:count], chunks=(3, 1, 2, 2), compression="gzip", shuffle=True)
        file.create_dataset(f"{split}/labels", data=words[y[:count]].astype(object), dtype=h5py.string_dtype())
expect("groups.h5", x, y, 4, words.tolist())
with h5py.File("keras.hdf5", "w") as file:
    file.update(train_set_x=x, train_set_y=y, test_set_x=x[:2], test_set_y=y[:2], list_classes=np.char.encode(words))
expect("keras.hdf5", x, y, 2, words.tolist())
with h5py.File("records.h5", "w") as file:
    file["table"] = records
expect("records.h5", x, y)
os.makedirs("caffe/data")
for name, part in [("a", slice(0, 5)), ("test", slice(5, 12))]:
    with h5py.File(f"caffe/data/{name}.h5", "w") as file:
        file["data"], file["label"] = x[part], y[part].astype("f4")
with open("caffe/data/list.txt", "w") as out:
    out.write("data/a.h5\r\ndata/test.h5\r\n")
expect("caffe/data/list.txt", x, y)
with h5py.File("pictures.h5", "w") as file:
    file["labels"] = y
    images = file.create_dataset("images", (12,), h5py.vlen_dtype("u1"))
    for i in range(12):
        png = io.BytesIO()
        Image.new("L", (5, 5), i).save(png, "PNG")
        images[i] = np.frombuffer(png.getvalue(), "u1")
expect("pictures.h5", np.repeat(np.arange(12) / 256, 25), y)
with h5py.File("large.h5", "w") as file:
    file.create_dataset("x", data=np.repeat(np.arange(4500, dtype="f4"), 1000).reshape(4500, 1000), chunks=(70, 1000), compression=1)
    file["y"] = np.arange(4500) % 7
with h5py.File("lzf.h5", "w") as file:
    file.create_dataset("x", data=x, compression="lzf")
    file["y"] = y
refused["lzf.h5"] = r"'x': is compressed with lzf; write it with compression='gzip'"
with h5py.File("external.h5", "w") as file:
    file.create_dataset("x", data=x, external=os.path.abspath("external.raw"))
    file["y"] = y
refused["external.h5"] = "store the values in the file itself"

parts = ["the", "quick", "fox's", "Köln", "naïve", "12345", "日本語", "🦊", "end.", "a,b", " ", "\n", "\n\n", "\r\n", "\t"]
text = " ".join(rng.choice(parts, 3000)) + "".join(f"日本{i}語。\n" for i in range(400))
with open("corpus.txt", "w", newline="", encoding="utf-8") as out:
    out.write(text)
gpt = Tokenizer(models.BPE())
gpt.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
gpt.train_from_iterator([text], trainers.BpeTrainer(vocab_size=120, special_tokens=["<|endoftext|>"], show_progress=False))
llama = Tokenizer(models.BPE())
llama.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
llama.train_from_iterator(text.split(), trainers.BpeTrainer(vocab_size=80, initial_alphabet=list("\n\r\t"), show_progress=False))
bert = Tokenizer(models.WordPiece(unk_token="[UNK]"))
bert.normalizer, bert.pre_tokenizer = normalizers.BertNormalizer(), pre_tokenizers.BertPreTokenizer()
special = ["[UNK]", "[CLS]", "[SEP]", "[PAD]"]
bert.train_from_iterator([text], trainers.WordPieceTrainer(vocab_size=90, special_tokens=special, show_progress=False))
bert.post_processor = processors.BertProcessing(("[SEP]", 2), ("[CLS]", 1))
for name, tokenizer in [("gpt", gpt), ("llama", llama), ("bert", bert)]:
    tokenizer.save(f"{name}.json")
    ids = tokenizer.encode(text, add_special_tokens=False).ids
    end = (len(ids) - 1) // 16 * 16
    expect(f"corpus.txt?tokenizer={name}.json&length=16&test-fraction=0", ids[:end], ids[1 : end + 1])
os.mkdir("documents")
documents = ["the quick fox " * 5, "", "Köln end. " * 9]
for i, document in enumerate(documents):
    with open(f"documents/{i}.txt", "w", encoding="utf-8") as out:
        out.write(document)
ids = [*gpt.encode(documents[0]).ids, 0, *gpt.encode(documents[2]).ids]
end = (len(ids) - 1) // 4 * 4
expect("documents?tokenizer=gpt.json&length=4&test-fraction=0", ids[:end], ids[1 : end + 1])

pairs = [(" ".join(rng.choice(parts[:9], 1 + i)), " ".join(rng.choice(parts[:9], 2))) for i in range(12)]
with open("pairs.csv", "w", encoding="utf-8") as out:
    out.write("premise,hypothesis,label\n" + "".join(f"{a},{b},{i % 2}\n" for i, (a, b) in enumerate(pairs)))
bert.enable_padding(pad_id=3)
bert.enable_truncation(14)
tables = {}
for columns, inputs in [("premise,hypothesis", pairs), ("premise", [a for a, _ in pairs])]:
    batch = bert.encode_batch(inputs)
    tables[f"pairs.csv?tokenizer=bert.json&max-length=14&input={columns}"] = {
        "input_ids": [i for row in batch for i in row.ids],
        "attention_mask": [i for row in batch for i in row.attention_mask],
        "token_type_ids": [i for row in batch for i in row.type_ids],
    }
print(json.dumps({"cases": cases, "refused": refused, "tables": tables}))
