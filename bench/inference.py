"""The baseline of `npm run bench -- inference`: a plain onnxruntime loop on one thread. It prints its timings as JSON."""

import json
import sys
import time

import numpy as np
import onnxruntime as ort

model, data, out, batch = sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4])
options = ort.SessionOptions()
options.intra_op_num_threads = 1
session = ort.InferenceSession(model, options, providers=["CPUExecutionProvider"])
name = session.get_inputs()[0].name
samples = np.load(data, mmap_mode="r")
started, cpu = time.perf_counter(), time.process_time()
scores = []
for start in range(0, len(samples), batch):
    logits = session.run(None, {name: np.ascontiguousarray(samples[start : start + batch])})[0]
    exponentials = np.exp(logits - logits.max(1, keepdims=True))
    scores.append(exponentials / exponentials.sum(1, keepdims=True))
np.save(out, np.concatenate(scores))
print(json.dumps({"seconds": time.perf_counter() - started, "cpu": time.process_time() - cpu}))
