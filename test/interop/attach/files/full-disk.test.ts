// starts processes
import { appendFileSync, existsSync, rmSync, statSync, truncateSync } from 'node:fs'
import t from 'tap'
import { type Host, Network, networkUnavailable, startNode } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const python = findPython('torch')
const skip = networkUnavailable() ?? python.skip
const TIMEOUT_MS = 120_000

/** Each sample raises its own weight by 1. The main trainer waits in its first epoch until its disk has been filled, and later saves 8 MB. */
const SCRIPT = `
import json, os, socket, sys, tempfile, time
import torch
import gradmesh

def save():
    with tempfile.TemporaryDirectory(dir=".") as folder:
        names = sys.argv[2:]
        for name in names:
            torch.save(torch.rand(2**21 // len(names)), f"{folder}/{name}")
        for name in names:
            os.replace(f"{folder}/{name}", name)

model = torch.nn.Embedding.from_pretrained(torch.zeros(8, 1), freeze=False)
optimizer = torch.optim.SGD(model.parameters(), lr=4)
job = gradmesh.attach(model, optimizer, check=False)
for epoch in job.epochs(3):
    for step in job.steps(torch.utils.data.DataLoader(range(8), batch_size=4)):
        for x in step:
            (-model(x).mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
    while job.is_main and os.path.exists("/tmp/wait"):
        open("/tmp/main", "w").close()
        time.sleep(0.1)
    if job.is_main and sys.argv[1] in ("each epoch", f"epoch {epoch}"):
        save()
if sys.argv[1] == "at the end":
    save()
with open("result.json", "w") as file:
    json.dump([socket.gethostname(), model.weight.flatten().tolist()], file)
`

function fill(host: Host, freeMegabytes: number): void {
  const filler = host.path('/tmp/filler')
  try {
    for (;;) appendFileSync(filler, new Uint8Array(2 ** 24))
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'ENOSPC') throw error
  }
  truncateSync(filler, statSync(filler).size - freeMegabytes * 2 ** 20)
}

/** A snapshot has a hard link to a file of 8 MiB, and needs room for copies of smaller ones. */
const LINKED = ['last.pt']
const COPIED = ['first.pt', 'second.pt']
const CASES = [
  { name: 'no-byte', saves: 'each epoch', files: LINKED, free: 0, main: 'leaves' },
  { name: 'last-save', saves: 'at the end', files: LINKED, free: 4, main: 'leaves' },
  { name: 'last-link', saves: 'at the end', files: LINKED, free: 12, main: 'finishes' },
  { name: 'last-snapshot', saves: 'at the end', files: COPIED, free: 12, main: 'leaves' },
  { name: 'only-copy', saves: 'epoch 1', files: COPIED, free: 12, main: 'waits' }
]

t.test("a job on two hosts survives the full disk of its main trainer's", { skip }, async t => {
  const network = new Network(t, { python: python.path })
  const hosts = ['a', 'b'].map(name => network.addHost(name, { diskMegabytes: 300 }))
  const [a, b] = hosts as [Host, Host]
  await startNode(b, ['--python'], { invitedBy: await startNode(a, ['--python']) })
  for (const { name, saves, files, free, main } of CASES) {
    await t.test(name, async t => {
      const cwd = name
      const waits = main === 'waits'
      a.write({ [`${cwd}/train.py`]: SCRIPT })
      for (const host of hosts) host.write({ '/tmp/wait': '' })
      await until('both disks to have room', async () => !(await a.output('mesh status')).includes('cannot write'), TIMEOUT_MS)
      const command = a.start(`mesh train train.py --name ${name} --out runs/a -- '${saves}' ${files.join(' ')}`, { cwd })
      const findMain = () => hosts.find(host => existsSync(host.path('/tmp/main')))
      await until('the first epoch', () => findMain() !== undefined, TIMEOUT_MS)
      const [full, other] = findMain() === a ? [a, b] : [b, a]
      fill(full, free)
      for (const host of hosts) rmSync(host.path('/tmp/wait'))
      const log = other.start(`mesh logs ${name}`)
      if (waits) await log.waitFor(/waits up to an hour for room/)
      else await Promise.all([log.ended, command.ended])
      for (const file of ['/tmp/filler', '/tmp/main']) rmSync(full.path(file))
      const { code, text } = await command.ended
      t.comment(text)
      if (full === b || waits) t.equal(code, 0)
      else if (code !== 0) t.match(text, /is done, but this machine's disk is full; .* run: mesh fetch \w+ --out \S*runs\/a/)
      if (full === a && !waits) await a.output(`mesh fetch ${name} --out runs/a`, { cwd })
      t.same(JSON.parse(a.read(`${cwd}/result.json`)), [main === 'leaves' ? other.name : full.name, Array(8).fill(3)])
      for (const file of files) t.ok(statSync(a.path(`${cwd}/${file}`)).size > 2 ** 23 / files.length)
    })
  }
})
