// starts processes
import { execFileSync, spawnSync } from 'node:child_process'
import { mkdirSync, readFileSync, statSync, writeFileSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { Cluster, ended, until } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch')
const cannotMount =
  spawnSync('unshare', ['--mount', 'mount', '-t', 'tmpfs', 'tmpfs', tmpdir()]).status !== 0 && 'only root can mount a file system'
const timeout = 300_000
t.setTimeout(timeout)

const SAVE = 'open("last.pt", "wb").write(bytes([0, 1]) * 20_000_000)'
const UNTIL_STOPPED = `import time, torch, gradmesh
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer, check=False)
for _ in job.epochs(1):
    try:
        for step in job.steps(torch.utils.data.DataLoader(torch.ones(40_000, 1), 4)):
            for x in step:
                model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(0.1)
            if job.step == 3:
                print("may be stopped", flush=True)
    finally:
        if job.step >= 3:
            ${SAVE}
`

for (const [command, script] of Object.entries({ run: SAVE, train: UNTIL_STOPPED })) {
  t.test(`the last result of mesh ${command} needs no room for a copy on its node`, { skip: skip || cannotMount, timeout }, async t => {
    const cluster = await Cluster.create(t, { fullSpeed: true })
    const [disk, project] = ['small', 'project'].map(name => join(cluster.folder, name))
    for (const folder of [disk, project]) mkdirSync(folder)
    execFileSync('mount', ['-t', 'tmpfs', '-o', 'size=64m,mode=700', 'tmpfs', disk])
    t.teardown(() => void execFileSync('umount', ['--lazy', disk]))
    const { client } = await cluster.join('small', ['--python', python])
    writeFileSync(join(project, 'train.py'), script)
    const { child, output } = cluster.command([command, '--node', disk, '--name', 'last', 'train.py'], {}, ['env', '-C', project])
    if (command === 'train') {
      await until('the third step', () => output().includes('may be stopped') || child.exitCode !== null, 120_000)
      await client.stop('last')
    }
    await ended(child)
    t.notMatch(output(), /not saved|cannot leave/)
    t.ok(readFileSync(join(project, 'last.pt')).equals(Buffer.alloc(40e6, Buffer.of(0, 1))))
  })
}

const WITH_OUTPUT = `import os, torch, gradmesh
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
job = gradmesh.attach(model, optimizer, check=False)
for _ in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(8, 1), 4)):
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
for name, mask, repeats in [("plain", 0o022, 1), ("sparse", 0o022, 1), ("secret", 0o077, 1), ("large", 0o077, 400_000)]:
    os.umask(mask)
    with open(os.path.join(job.output_dir, name), "w") as file:
        file.write(name * repeats)
os.truncate(os.path.join(job.output_dir, "sparse"), 9_000_000)
`

t.test('private and sparse files of job.output_dir are listed by name, and keep their modes and holes', { skip, timeout }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const [node, project, out] = ['a', 'project', 'run'].map(name => join(cluster.folder, name))
  const { client } = await cluster.join('a', ['--python', python])
  mkdirSync(project)
  writeFileSync(join(project, 'train.py'), WITH_OUTPUT)
  const { child, output } = cluster.command(['train', '--node', node, '--name', 'last', '--out', out, 'train.py'], {}, [
    'env',
    '-C',
    project
  ])
  await ended(child)
  t.equal(child.exitCode, 0, output())
  const listed = (await client.files('last')).map(({ name }) => name)
  const expected = { plain: 'plain', sparse: 'sparse'.padEnd(9e6, '\0'), secret: 'secret', large: 'large'.repeat(4e5) }
  for (const [name, text] of Object.entries(expected)) {
    t.ok(listed.includes(`output/${name}`), `${name} is listed`)
    t.ok(readFileSync(join(out, 'output', name), 'utf8') === text)
  }
  t.same(
    Object.keys(expected).map(name => statSync(join(out, 'output', name)).mode & 0o777),
    [0o644, 0o644, 0o600, 0o600]
  )
  t.ok(statSync(join(out, 'output/sparse')).blocks < 200)
})
