// starts processes
// Runs the search of docs/actors/jobs.md, which follows a script's score.
import { readFileSync } from 'node:fs'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip: noPython } = findPython('torch', 'pandas')
const skip = noPython || networkUnavailable()
t.setTimeout(600_000)

/** The loss is (w − 1)², so n steps from 0 leave (1 − 2·lr)^2n. With the small rate, the script goes on until it is stopped. */
const SCRIPT = `import argparse, time, torch, gradmesh
parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float)
lr = parser.parse_args().lr
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr)
loader = torch.utils.data.DataLoader(torch.ones(10, 1), 2)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(2 if lr > 0.01 else 10_000):
    for step in job.steps(loader):
        for x in step:
            (model(x) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.02)
    job.score((model.weight.item() - 1) ** 2, "loss")
    assert lr < 1, "the rate is too high"`

function fileOfGuide(name: string): string {
  const guide = readFileSync(new URL('../../../../docs/actors/jobs.md', import.meta.url), 'utf8')
  return guide.split(`<!-- file: ${name} -->`)[1]!.split(/^```.*$/m)[1]!
}

t.test('the search finishes a good trial, stops a poor one, and reports one that fails', { skip, timeout: 600_000 }, async t => {
  const host = new Network(t, { python }).addHost('a')
  await startMesh([host], ['--python', python])
  const env = { PYTHONPATH: fileURLToPath(new URL('../../../../python', import.meta.url)) }
  const lab = `${(await host.output('pwd')).trim()}/lab`
  host.write({
    'lab/train.py': SCRIPT,
    'trial.ts': fileOfGuide('trial.ts').replace('/srv/lab', lab),
    'search.py': fileOfGuide('search.py').replace('0.0001]', '0.0001, 2]')
  })
  await host.output('mesh deploy ./trial.ts')
  await host.output(`mesh policy --jobs trial --read trial=${lab} --add`)
  const { text } = await host.run([python, '-u', 'search.py'], { env })
  const scoreOf = (lr: string) => Number(new RegExp(`^${lr} (\\S+)$`, 'm').exec(text)?.[1])
  t.ok(Math.abs(scoreOf('0.1') - 0.8 ** 20) < 1e-6, 'the good trial has taken its 10 steps', { text })
  const steps = Math.round(Math.log(scoreOf('0.0001')) / Math.log(0.9998) / 2)
  t.ok(steps >= 200 && scoreOf('0.0001') > 0.4, `the poor trial was stopped after ${steps} steps`)
  t.match(text, /ActorError: .*the rate is too high/s)
})
