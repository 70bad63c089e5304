// The first part of the README's first screen: an unchanged script for Hugging Face's Trainer, on two machines.
import assert from 'node:assert/strict'
import { execFile } from 'node:child_process'
import { basename, join } from 'node:path'
import { pathToFileURL } from 'node:url'
import { promisify } from 'node:util'
import type { Host } from '../hosts/index.ts'
import type { Lab } from './lab.ts'

const FOLDER = 'reviews'
/** The untrained classifier gives both labels about 0.5. */
const MIN_PROBABILITY = 0.55

const DOWNLOAD = `import sys
from huggingface_hub import snapshot_download
print(snapshot_download(sys.argv[1], allow_patterns=["config.json", "model.safetensors", "tokenizer*.json"]))`

const CLASSIFY = `from transformers import AutoModelForSequenceClassification, AutoTokenizer
inputs = AutoTokenizer.from_pretrained("out")(["a dull film", "a great film"], return_tensors="pt")
logits = AutoModelForSequenceClassification.from_pretrained("out")(**inputs).logits
print("probability", logits.softmax(1).diagonal().min().item())`

/** Puts the script's pretrained model into the caches of hosts, which cannot reach the Hub. */
export async function cacheModel(lab: Lab, script: string, hosts: Host[]): Promise<void> {
  const [, name] = /^name = "(.+)"$/m.exec(script)!
  const { stdout } = await promisify(execFile)(lab.python, ['-c', DOWNLOAD, name!])
  const repository = join(stdout.trim(), '../..')
  for (const host of hosts) host.write({ [`.cache/huggingface/hub/${basename(repository)}`]: pathToFileURL(repository) })
}

export async function trainUnchanged(lab: Lab, script: string, command: string): Promise<void> {
  assert.doesNotMatch(script, /gradmesh/)
  lab.node3.write({ [`${FOLDER}/train.py`]: script })
  const expected = /started 2 trainers on node1 and node3.*\bstep 1\b.*epoch 1: 64 samples committed/s
  const text = await lab.run(`env -C ../${FOLDER} ${command}`, expected)
  // Otherwise the next node would copy the job's checkpoint, and the day's backup would hold it.
  await lab.run(`mesh rm --force ${/job (\w+), results/.exec(text)![1]}`, /deleted/)
}

/** Asserts that stock transformers loads the model that has come back, and that it has learned both labels. */
export async function assertLearned({ node3 }: Lab): Promise<void> {
  const text = await node3.output(['python', '-c', CLASSIFY], { cwd: FOLDER })
  assert.ok(Number(/probability (\S+)/.exec(text)?.[1]) > MIN_PROBABILITY, text)
}
