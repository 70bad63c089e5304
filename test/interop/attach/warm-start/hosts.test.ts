// Edits a script below its imports and runs it again, on two hosts.
import { existsSync, readdirSync, readFileSync } from 'node:fs'
import t from 'tap'
import { ProcessTable } from '../../../../native/index.ts'
import { type HostNode, Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip: lacksPython } = findPython('torch', 'transformers', 'datasets', 'pytorch_lightning')
const skip = lacksPython || networkUnavailable()

const SCRIPTS = {
  'trainer.py': `"""Trains a small Llama."""
import argparse

import torch
from datasets import Dataset
from transformers import AutoModelForCausalLM, LlamaConfig, Trainer, TrainingArguments

from sizes import WORDS

torch.manual_seed(0)
model = AutoModelForCausalLM.from_config(LlamaConfig(vocab_size=WORDS, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2))
data = Dataset.from_dict({"input_ids": torch.randint(WORDS, (16, 4))}).map(lambda row: {"labels": row["input_ids"]})
trainer = Trainer(model, TrainingArguments("out", per_device_train_batch_size=4, num_train_epochs=1, use_cpu=True, save_strategy="no"), train_dataset=data)
trainer.train()
trainer.save_model("result")
`,
  'module.py': `import pytorch_lightning as pl
import torch
from safetensors.torch import save_file
from torch.utils.data import DataLoader

class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(), torch.nn.Linear(4, 1))

    def training_step(self, batch):
        return self.layers(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())

torch.manual_seed(0)
model = Model()
pl.Trainer(max_epochs=1, logger=False, enable_checkpointing=False).fit(model, DataLoader(torch.randn(16, 4), batch_size=4, shuffle=True))
save_file(model.state_dict(), "result/model.safetensors")
`
}

async function readySpare({ client, host }: HostNode) {
  return await until(`a spare on ${host.name}`, async () => (await client.status()).spares?.find(({ state }) => state === 'ready'), 180_000)
}

/** A zombie counts as ended, because the first process of a container may never reap it. */
function isRunning(pid: number): boolean {
  return existsSync(`/proc/${pid}`) && !/^State:\s+Z/m.test(readFileSync(`/proc/${pid}/status`, 'utf8'))
}

t.test('an edited script starts warm on both hosts, and no spare outlives its node', { skip }, async t => {
  const network = new Network(t, { python })
  const hosts = ['a', 'b'].map(name => network.addHost(name))
  const [a, b] = hosts
  const nodes = await startMesh(hosts, ['--python'], { env: { GRADMESH_WARM_START: 'true' } })
  a!.write({ 'project/sizes.py': 'WORDS = 20', 'project/result/notes.txt': '' })

  const train = async (file: string, code: string) => {
    a!.write({ [`project/${file}`]: code })
    const { code: exit, text } = await a!.run(`mesh train ${file} --trainers 2 --threads 1`, { cwd: 'project' })
    t.equal(exit, 0, exit === 0 ? `${file} has trained` : text)
    const { job } = (await nodes[0]!.client.status()).jobs.toSorted((x, y) => y.submitted - x.submitted)[0]!
    const starts = (await a!.run(`mesh logs ${job} --json`)).text.match(/(warm|cold) start[^"]*/g) ?? []
    t.comment(text)
    return { text, starts, model: readFileSync(a!.path('project/result/model.safetensors')) }
  }

  for (const [file, code] of Object.entries(SCRIPTS)) {
    const cold = await train(file, code)
    t.notMatch(cold.starts.join(), /warm/)
    const spares = await Promise.all(nodes.map(readySpare))
    t.match((await b!.run('mesh status')).text, new RegExp(`SPARE FOR.*\n${file} .* ready +\\d+ MB +1\\d min`))
    const warm = await train(file, `${code}print("edited", __import__("os").getppid())\n`)
    t.same(warm.starts, Array(2).fill("warm start: a spare process had loaded the script's first 4 imports"))
    t.match(warm.text, new RegExp(`edited (${spares.map(({ pid }) => pid).join('|')})\\b`))
    t.ok(warm.model.equals(cold.model), 'the model has the bits of the cold start')
  }

  const spares = await Promise.all(nodes.map(readySpare))
  const processes = (await new ProcessTable().families(spares.map(({ pid }) => pid))).flat()
  t.equal(processes.length, 4)
  nodes[0]!.command.child.kill('SIGKILL')
  nodes[1]!.command.child.kill('SIGTERM')
  await until('the spares to end', () => !processes.some(isRunning))
  for (const host of hosts) t.notMatch(readdirSync(host.path('/tmp')).join(), /gradmesh-[0-9a-f]{12}/)
})
