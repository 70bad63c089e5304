// The main trainer loses power while its saves are on their way. The job's files are compared with those of plain Python.
import { hash } from 'node:crypto'
import { existsSync, globSync, readFileSync, statSync } from 'node:fs'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { type Host, Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip: skip || networkUnavailable(), timeout: 400_000 }
t.setTimeout(options.timeout)

const SCRIPT = `import json, os, pathlib, random, shutil, time, torch, gradmesh
out = pathlib.Path("out")
out.mkdir(exist_ok=True)
log = open(out / "steps.log", "w")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(6):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(12, 4), 4)):
        for x in step:
            while (epoch, step.index) in [(2, 2), (4, 1)] and os.path.exists(f"/tmp/hold-{epoch}"):
                print("holding in epoch", epoch, flush=True)
                time.sleep(0.5)
            model(x).mean().backward()
        optimizer.step()
        if job.is_main:
            print(job.step, file=log)
            curve = out / "curve.json"
            curve.write_text(json.dumps([*(json.loads(curve.read_text()) if curve.exists() else []), job.step]))
            if step.index == 0:
                (out / f"epoch-{epoch}").mkdir()
                (out / f"epoch-{epoch}/state.txt").write_text(str(job.step))
                if epoch > 0:
                    shutil.rmtree(out / f"epoch-{epoch - 1}")
    if job.is_main:
        with open("results.csv", "a") as file:
            print(epoch, file=file)
        if epoch in (0, 2):
            (out / "best.pt").write_bytes(random.Random(epoch).randbytes(40_000_000 if epoch else 100))
`
const PYTHONPATH = fileURLToPath(new URL('../../../../python', import.meta.url))
const PROJECT = { 'train.py': SCRIPT, 'results.csv': 'earlier\n' }

function filesIn(host: Host, folder: string) {
  const files = globSync('{out/**,results.csv}', { cwd: host.path(folder) }).sort()
  return files.map(name => {
    const path = host.path(`${folder}/${name}`)
    const content = statSync(path).isFile() ? readFileSync(path) : Buffer.of()
    return [name, content.length > 1000 ? hash('sha256', content) : String(content)]
  })
}

t.test('a job whose large save is lost returns to a checkpoint, and ends with the files of plain Python', { ...options }, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  const [, other] = await startMesh([a, b], ['--python'])
  for (const [name, content] of Object.entries(PROJECT)) a.write({ [`plain/${name}`]: content, [`project/${name}`]: content })
  await a.output([python, 'train.py'], { cwd: 'plain', env: { PYTHONPATH } })

  await a.output('touch /tmp/hold-2 /tmp/hold-4')
  const command = a.start('mesh train train.py --trainers 2 --out run', { cwd: 'project' })
  const [, job] = await command.waitFor(/job (\w+), results in/)
  await command.waitFor(/holding in epoch 2/)
  await until('the copy of a checkpoint', () => globSync(`jobs/${job}/checkpoints/00000006/*`, { cwd: other.stateDir }).length >= 2)
  a.limit(4)
  await a.output('rm /tmp/hold-2')
  await command.waitFor(/holding in epoch 4/)
  a.powerOff()

  await until('the end of the job', async () => (await other.client.job(job)).finished !== undefined, 240_000)
  const log = await b.output(`mesh logs ${job}`)
  t.match(await other.client.job(job), { state: 'done' }, log)
  t.match(log, /the main trainer was lost .* returns to its last checkpoint/)
  await b.output(`mesh fetch ${job} --out run`)
  t.same(filesIn(b, 'run/project-files'), filesIn(a, 'plain'), log)
})

const SAVES_LAST = `import os, random, torch, gradmesh
os.makedirs("out", exist_ok=True)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(2):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(12, 4), 4)):
        for x in step:
            model(x).mean().backward()
        optimizer.step()
    if job.is_main:
        with open("out/best.pt", "wb") as file:
            file.write(random.Random(epoch).randbytes(40_000_000 if epoch else 100))
        print("saved epoch", epoch, flush=True)
`

t.test("a job that loses its last epoch's save writes that again", { ...options }, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  const [, other] = await startMesh([a, b], ['--python'])
  a.write({ 'plain/train.py': SAVES_LAST, 'project/train.py': SAVES_LAST })
  await a.output([python, 'train.py'], { cwd: 'plain', env: { PYTHONPATH } })

  a.limit(4)
  const command = a.start('mesh train train.py --trainers 2 --out run', { cwd: 'project' })
  const [, job] = await command.waitFor(/job (\w+), results in/)
  await command.waitFor(/saved epoch 1/)
  a.powerOff()

  await until('the end of the job', async () => (await other.client.job(job)).finished !== undefined, 240_000)
  const log = await b.output(`mesh logs ${job}`)
  t.match(await other.client.job(job), { state: 'done' }, log)
  await b.output(`mesh fetch ${job} --out run`)
  t.same(filesIn(b, 'run/project-files'), filesIn(a, 'plain'), log)
})

t.test('a job that loses a save from before its checkpoints fails, and names the file', { ...options }, async t => {
  const network = new Network(t, { python })
  // A checkpoint does not wait for a file for which no other machine has room.
  const [a, b] = [network.addHost('a'), network.addHost('b', { diskMegabytes: 200 })]
  const [, other] = await startMesh([a, b], ['--python'])
  a.write({ 'project/train.py': SCRIPT.replace('40_000_000', '220_000_000') })

  await a.output('touch /tmp/hold-4')
  const command = a.start('mesh train train.py --trainers 2 --out run', { cwd: 'project' })
  const [, job] = await command.waitFor(/job (\w+), results in/)
  await command.waitFor(/holding in epoch 4/)
  await until('the copy of a checkpoint', () => globSync(`jobs/${job}/checkpoints/00000012/*`, { cwd: other.stateDir }).length >= 2)
  a.powerOff()

  await until('the end of the job', async () => (await other.client.job(job)).finished !== undefined, 240_000)
  const message = /lost with its last save of .*out\/best\.pt.*no checkpoint from before/
  t.match(await other.client.job(job), { state: 'failed', message }, (await b.run(`mesh logs ${job}`)).text)
})

const CONTINUES = `import os, pathlib, time, torch, gradmesh
total = pathlib.Path("total.txt")
model = torch.nn.Linear(4, 1)
torch.nn.init.constant_(model.bias, int(total.read_text()))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(4000, 4), 4)):
        for x in step:
            model(x).mean().backward()
        optimizer.step()
        total.write_text(str(job.step))
        if os.path.exists("/tmp/slow"):
            time.sleep(0.2)
`

t.test('a job that would start again from a file that it has changed fails, and names the file', { ...options }, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  const [, other] = await startMesh([a, b], ['--python'])
  a.write({ 'project/train.py': CONTINUES, 'project/total.txt': '0', '/tmp/slow': '' })
  const command = a.start('mesh train train.py --trainers 1 --on-split continue --out run', { cwd: 'project' })
  const [, job] = await command.waitFor(/job (\w+), results in/)
  await until('a delivery', () => a.read('project/total.txt') !== '0')
  await until('the copy of a snapshot', () => globSync(`jobs/${job}/snapshots/*`, { cwd: other.stateDir }).length > 0)
  a.powerOff()

  await until('the end of the job', async () => (await other.client.job(job)).finished !== undefined, 240_000)
  const message = /before its first checkpoint.* total\.txt is not as the script first found it/
  t.match(await other.client.job(job), { state: 'failed', message }, (await b.run(`mesh logs ${job}`)).text)
})

const WRITES_OUTSIDE = `import os, pathlib, time, torch, gradmesh
out = pathlib.Path.home() / "out"
out.mkdir(exist_ok=True)
log = open(out / "steps.log", "w", buffering=1)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(20):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(12, 4), 4)):
        for x in step:
            if job.step == 10 and os.path.exists("/tmp/crash"):
                os.system("rm /tmp/crash")
                os._exit(1)
            if job.step > 10 and os.path.exists("/tmp/slow"):
                time.sleep(1)
            model(x).mean().backward()
        optimizer.step()
        if job.is_main:
            print(job.step, file=log)
    if job.is_main:
        (out / "best.pt").write_text(str(epoch))
`

t.test('a job waits for the trainer that has its files outside the project, and names them if that is lost', { ...options }, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  const [, other] = await startMesh([a, b], ['--python'])
  a.write({ 'project/train.py': WRITES_OUTSIDE })
  await a.output([python, 'train.py'], { cwd: 'project', env: { PYTHONPATH } })
  const expected = filesIn(a, '.')

  await a.output('rm -r out && touch /tmp/crash')
  const waited = await a.output('mesh train train.py --trainers 2 --wait --out run', { cwd: 'project' })
  t.match(waited, /in \/home\/user\/out, so the job waits for the trainer there/)
  t.same([filesIn(a, '.'), filesIn(b, '.')], [expected, []], waited)

  await a.output('touch /tmp/slow')
  const command = a.start('mesh train train.py --trainers 2 --wait --out second', { cwd: 'project' })
  const [, job] = await command.waitFor(/job (\w+), results in/)
  await until('the copy of a checkpoint', () => globSync(`jobs/${job}/checkpoints/*/*`, { cwd: other.stateDir }).length >= 2)
  a.powerOff()
  await until('the end of the job', async () => (await other.client.job(job)).finished !== undefined, 240_000)
  const message = /in \/home\/user\/out, and no other trainer can continue those files/
  t.match(await other.client.job(job), { state: 'failed', message }, (await b.run(`mesh logs ${job}`)).text)
})

const LOGS_OUTSIDE = `import logging, os, pathlib, torch, gradmesh
out = pathlib.Path.home() / "out"
out.mkdir(exist_ok=True)
log = open(out / "steps.txt", "w")
print("step", file=log)
logging.basicConfig(filename=out / "train.log")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(4):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(12, 4), 4)):
        for x in step:
            if os.path.exists(f"/tmp/crash-{job.step}"):
                os.system(f"sleep 2; rm /tmp/crash-{job.step}")
                os._exit(1)
            model(x).mean().backward()
        optimizer.step()
        print(job.step, file=log)
        logging.warning(job.step)
        with open(out / "results.csv", "a") as file:
            print(job.step, file=file)
`

t.test('the logs outside the project have each row once after returns to checkpoints', { ...options }, async t => {
  const a = new Network(t, { python }).addHost('a')
  await startMesh([a], ['--python'])
  a.write({ 'project/train.py': LOGS_OUTSIDE, 'out/results.csv': 'earlier\n' })
  await a.output([python, 'train.py'], { cwd: 'project', env: { PYTHONPATH } })
  const expected = filesIn(a, '.')
  await a.output('rm out/* && echo earlier > out/results.csv && touch /tmp/crash-2 /tmp/crash-8')
  const text = await a.output('mesh train train.py --trainers 1 --out run', { cwd: 'project' })
  t.match(text, /after step 0 have moved.*after step 6 have moved/s)
  t.same(filesIn(a, '.'), expected, text)
})

const ASYNCHRONOUS = `import os, pathlib, random, sys, time, torch, gradmesh
out = pathlib.Path("out")
out.mkdir(exist_ok=True)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(4000, 4), 4)):
        for x in step:
            model(x).mean().backward()
        optimizer.step()
        if not os.path.exists("/tmp/hurry"):
            time.sleep(0.5)
        if job.is_main and os.path.exists("/tmp/save") and not (out / "best.pt").exists():
            (out / "best.pt").write_bytes(random.Random(0).randbytes(40_000_000))
            (out / "first.json").write_text("1")
        elif job.is_main and os.path.exists("/tmp/save") and not (out / "second.json").exists():
            (out / "second.json").write_text("2")
        if not job.is_main and (out / "second.json").exists():
            pathlib.Path("/tmp/.seen").write_text((out / "first.json").read_text() + (out / "second.json").read_text())
if sys.argv[1:]:
    (out / "best.pt").write_bytes(b"final")
`

for (const savesAgain of [false, true]) {
  t.test(
    `an asynchronous job that loses a large save keeps the small ones, and ${savesAgain ? 'replaces' : 'names'} it`,
    options,
    async t => {
      const network = new Network(t, { python })
      const [a, b] = ['a', 'b'].map(name => network.addHost(name))
      const [, other] = await startMesh([a, b], ['--python'])
      a.write({ 'project/train.py': ASYNCHRONOUS })
      const flags = `--trainers 2 --wait --strategy gossip --log-every 1 --out run ${savesAgain ? '-- again' : ''}`
      const command = a.start(`mesh train train.py ${flags}`, { cwd: 'project' })
      const [, job] = await command.waitFor(/job (\w+), results in/)
      await command.waitFor(/step +\d/)
      a.limit(4)
      await a.output('touch /tmp/save')
      // The large file needs 80 seconds.
      await until('the small files', () => existsSync(b.path('/tmp/.seen')) && b.read('/tmp/.seen') === '12', 30_000)
      a.powerOff()
      await b.output('touch /tmp/hurry')

      await until('the end of the job', async () => (await other.client.job(job)).finished !== undefined, 240_000)
      const { text } = await b.run(`mesh logs ${job}`)
      t.match(
        await other.client.job(job),
        savesAgain ? { state: 'done' } : { state: 'failed', message: /last save of out\/best\.pt,/ },
        text
      )
      await b.run(`mesh fetch ${job} --out run`)
      const small = { out: '', 'out/first.json': '1', 'out/second.json': '2' }
      t.same(Object.fromEntries(filesIn(b, 'run/project-files')), { ...small, ...(savesAgain && { 'out/best.pt': 'final' }) }, text)
      t.ok(existsSync(b.path('run/model.safetensors')))
    }
  )
}

const READS_SETTINGS = `import os, sys, time, torch, gradmesh
for line in open(sys.argv[1]) if os.path.exists(sys.argv[1]) else []:
    os.environ.setdefault(*line.strip().split("=", 1))
decay, token = float(os.getenv("DECAY", 1.0)), os.getenv("HF_TOKEN")
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(6):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(8, 4), 4)):
        for x in step:
            while epoch == 2 and os.path.exists("/tmp/hold"):
                print("holding", flush=True)
                time.sleep(0.5)
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    if epoch >= 3:
        optimizer.param_groups[0]["lr"] *= decay
print(f"result {model.bias.item():.5f}")
`

for (const [file, content, message] of [
  ['.env', 'HF_TOKEN=hf_abcdefghijklmnopqrstuvwxyz\nDECAY=0.1\n', /takes DECAY from \.env .* pass --env DECAY=VALUE(?! --env)/],
  ['local.cfg', 'DECAY=0.1\n', /uses local\.cfg, which has not travelled.* pass --share local\.cfg/],
  ['.env', 'HF_TOKEN=hf_abcdefghijklmnopqrstuvwxyz\nWANDB_PROJECT=lab\n', undefined]
] as const) {
  t.test(`a job that loses the machine with ${file} ${message ? 'stops for a setting' : 'needs no token'}`, { ...options }, async t => {
    const network = new Network(t, { python })
    const [a, b] = ['a', 'b'].map(name => network.addHost(name))
    const [, other] = await startMesh([a, b], ['--python'])
    a.write({ 'project/train.py': READS_SETTINGS, 'project/.gitignore': 'local.cfg\n', [`project/${file}`]: content })
    const train = (out: string) => `mesh train train.py --threads 1 --trainers 2 --wait --out runs/${out} -- ${file}`
    if (message && file === '.env') {
      const run = (command: string) => a.run(command, { cwd: 'project' })
      t.match(await run(train('whole')), { code: /[12]/, text: message }, 'without a cut')
      const away = 'mesh train train.py --threads 1 --exclude a'
      t.match(await run(`${away} -- .env`), { code: /[12]/, text: message }, 'without that machine')
      const text = (await a.output([python, 'train.py', file], { cwd: 'project', env: { PYTHONPATH } })).trim()
      t.match(await run(`${away} --env DECAY=0.1 -- .env`), { code: 0, text }, 'with the remedy')
    }
    const plain = message ? '' : await a.output([python, 'train.py', file], { cwd: 'project', env: { PYTHONPATH } })

    await a.output('touch /tmp/hold')
    const command = a.start(train('cut'), { cwd: 'project' })
    const [, job] = await command.waitFor(/job (\w+), results in/)
    await command.waitFor(/holding/)
    a.powerOff()
    await until('the end of the job', async () => (await other.client.job(job)).finished !== undefined, 240_000)
    const { text } = await b.run(`mesh logs ${job}`)
    t.match(await other.client.job(job), message ? { state: 'failed', message } : { state: 'done' }, text)
    if (!message) t.match(text, plain.trim())
  })
}
