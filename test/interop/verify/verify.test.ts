import { cpSync, globSync, mkdirSync, readdirSync, readFileSync, statSync, truncateSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended, jsonLines } from '../../processes/cluster.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')
// Each verification starts about six processes with PyTorch.
t.setTimeout(3_600_000)
const cluster = await Cluster.create(t, { fullSpeed: true })
const project = join(cluster.folder, 'project')
cpSync(new URL('.', import.meta.url), project, { recursive: true })

const listing = () => globSync(join(project, '**')).map(path => [path, statSync(path).mtimeMs])

async function verify(...args: string[]) {
  const before = listing()
  const { child, output } = cluster.command(['verify', '--python', python, ...args], {}, ['env', '-C', project])
  await ended(child)
  const leftovers = readdirSync(join(cluster.folder, 'gradmesh')).filter(name => name !== 'projects')
  const isClean = JSON.stringify(listing()) === JSON.stringify(before) && leftovers.length === 0
  return { code: child.exitCode, output: output(), isClean }
}

/** The kill is in step 5, a trainer joins after it, and the job resumes after step 8. */
const MISTAKES = {
  average: { step: 12, object: 'the file average.pt', cause: /starts `average` anew/ },
  main_only: { step: 3, object: /scheduler/, cause: /only the main trainer changes it/ },
  history: { step: 12, object: 'the file epochs.pkl', cause: /opens the file anew/ },
  clipper: { step: 6, object: /optimizer\.state/, cause: /state_dict\(\)/ }
}

for (const [name, difference] of Object.entries(MISTAKES)) {
  t.test(`${name}.py passes, and its mistake is named`, { skip }, async t => {
    const right = await verify(`${name}.py`)
    t.match(right, { code: 0, isClean: true, output: /pass it with --original\nthe runs agree in 12 steps/ }, right.output)
    const wrong = await verify('--json', `${name}.py`, '--', 'wrong')
    t.match(wrong, { code: 1, isClean: true }, wrong.output)
    t.match(jsonLines(wrong.output), [{ type: 'verdict', agrees: false, difference }])
  })
}

for (const name of ['warmup', 'running_loss', 'accuracy', 'annealing', 'best']) {
  t.test(`${name}.py passes with a plain variable, which the job carries`, { skip }, async t => {
    const result = await verify(`${name}.py`, '--', 'wrong')
    t.match(result, { code: 0, isClean: true, output: /the runs agree in 12 steps/ }, result.output)
  })
}

t.test('negatives.py passes with job.all_gather, and without it because the trainers take turns', { skip }, async t => {
  for (const args of [[], ['--', 'wrong']]) {
    const result = await verify('negatives.py', ...args)
    t.match(result, { code: 0, isClean: true, output: /the runs agree in 12 steps/ }, result.output)
  }
})

t.test("a script's programs change nothing outside the project, and no message names a deleted folder", { skip }, async t => {
  // The cluster's folder is XDG_STATE_HOME, which counts as a library's.
  const disk = t.testdir({ 'model.pt': 'finished' })
  const start = `import os\nassert os.system("cp warmup.py ${disk}/model.pt && echo header > ${disk}/log.txt") == 0\n`
  for (const name of ['warmup.py', 'warmup_original.py'])
    writeFileSync(join(project, `shell_${name}`), start + readFileSync(join(project, name), 'utf8'))
  const result = await verify('shell_warmup.py', '--original', 'shell_warmup_original.py')
  t.match(result, { code: 0, isClean: true }, result.output)
  t.notMatch(result.output, /outside-files/)
  t.same([readdirSync(disk), readFileSync(join(disk, 'model.pt'), 'utf8')], [['model.pt'], 'finished'])
})

t.test('a port is compared with its original', { skip }, async t => {
  const args = ['warmup.py', '--original', 'warmup_original.py']
  const wrong = await verify('--json', ...args, '--', 'summed')
  t.match(wrong, { code: 1, isClean: true }, wrong.output)
  t.match(jsonLines(wrong.output), [{ agrees: false, difference: { step: 1, object: 'the gradient', cause: /their scale/ } }])
  t.match(await verify('warmup.py', '--original', 'missing.py'), { code: 2, output: /missing.py is not a file/ })
  t.match(await verify('warmup.py', '--original', 'warmup.py'), { code: 2, output: /as it was before the port/ })
  t.match(await verify(...args), { code: 0, isClean: true, output: /end after 500 steps.*\n.*agrees with the original in 12 steps/ })
})

t.test('a late mistake is found behind a shuffle, augmentation and noise in micro-batches', { skip }, async t => {
  const start = `import os, random, torch
torch.manual_seed(0)
class Samples(torch.utils.data.TensorDataset):
    def __getitem__(self, index):
        return self.tensors[0][index] * random.random()
loader = torch.utils.data.DataLoader(Samples(torch.randn(64, 4)), 8, shuffle=True)
model = torch.nn.Linear(4, 4)
model.register_buffer('unused', torch.tensor(os.getpid()), persistent=False)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
def train(x, epoch):
    (model(x + torch.randn_like(x)).square().mean() * (1 + (epoch == 3))).backward()
`
  const original = `for epoch in range(1, 5):
    for x in loader:
        train(x, epoch)
        optimizer.step()
        optimizer.zero_grad()
`
  const port = (epoch: string) => `import gradmesh
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(4):
    for step in job.steps(loader, micro_batch_size=3):
        for x in step:
            train(x, ${epoch})
        optimizer.step()
        optimizer.zero_grad()
`
  writeFileSync(join(project, 'noisy_original.py'), start + original)
  for (const [epoch, expected] of [
    ['epoch', { code: 1, output: /again with micro_batch_size=8.*\nthe runs differ at step 17, compared with the original: the gradient/ }],
    ['epoch + 1', { code: 0, output: /end after 32 steps.*\n.*agrees with the original in 12 steps/ }]
  ] as const) {
    writeFileSync(join(project, 'noisy.py'), start + port(epoch))
    t.match(await verify('noisy.py', '--original', 'noisy_original.py'), { ...expected, isClean: true })
  }
})

t.test('a script reads the data beside it and replaces its large results, and the originals stay', { skip }, async t => {
  mkdirSync(join(project, 'many'))
  for (let i = 0; i < 2100; i++) writeFileSync(join(project, 'many', String(i)), 'old')
  for (const name of ['large.pt', '../beside.txt', '../model.pt']) writeFileSync(join(project, name), 'old')
  truncateSync(join(project, 'large.pt'), 1e8)
  writeFileSync(join(project, '.gitignore'), 'many/\n*.pt\n')
  const writes = `import os, pathlib, sys
from average import model, torch
assert open("../beside.txt").read() == open("many/7").read() == "old" and os.path.getsize("large.pt") == 1e8
torch.save(model.state_dict(), "large.pt")
for path in ("many/7", "../beside.txt", *sys.argv[1:]):
    pathlib.Path(path).write_text("new")
os.rename("many/8", "many/moved")
os.remove("many/9")
`
  writeFileSync(join(project, 'writes.py'), writes)
  const result = await verify('writes.py', '--', join(project, 'named.txt'), join(project, '../model.pt'))
  t.match(result, { code: 0, isClean: true, output: /and 5 files/ }, result.output)
  for (const name of ['../beside.txt', '../model.pt']) t.equal(readFileSync(join(project, name), 'utf8'), 'old', name)
})

t.test('a script that cannot be verified gets the reason', { skip }, async t => {
  const loop = (epochs: string, code: string) => `import gradmesh, common
model, optimizer, loader = common.setup()
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(${epochs}):
    for step in job.steps(loader):
        for x, y in step:
            model(x).mean().backward()
        optimizer.step()
        ${code}
`
  const cases: [string, object][] = [
    [loop('1, max_steps=2', ''), { code: 2, output: /ends after 2 steps/ }],
    [loop('1', '1 / (job.step - 2)'), { code: 2, output: /fails in one process: .*ZeroDivisionError/ }],
    [loop('1', 'first = 1 if job.step == 1 else first'), { code: 1, output: /not through the failures: .*NameError/ }]
  ]
  for (const [text, expected] of cases) {
    writeFileSync(join(project, 'broken.py'), text)
    t.match(await verify('broken.py'), { ...expected, isClean: true })
  }
})

t.test('a comparison that is left out has an exit code of its own', { skip }, async t => {
  const start = `import torch
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
class Noise(torch.utils.data.IterableDataset):
    def __iter__(self):
        return (torch.randn(1) for _ in range(64))
loader = torch.utils.data.DataLoader(Noise(), 4)
`
  const backward = 'model(x).square().mean().backward()'
  const update = 'optimizer.step(); optimizer.zero_grad()'
  const port = `import gradmesh
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(1):
    for step in job.steps(loader):
        for x in step:
            ${backward}
        ${update}
`
  writeFileSync(join(project, 'stream_original.py'), `${start}for x in loader:\n    ${backward}\n    ${update}\n`)
  writeFileSync(join(project, 'stream.py'), start + port)
  t.match(await verify('stream.py', '--original', 'stream_original.py'), { code: 3, output: /not compared.*the runs agree/s })
})
