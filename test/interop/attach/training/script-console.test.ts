import { spawn } from 'node:child_process'
import { globSync, mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import t from 'tap'
import { Cluster, ended, until } from '../../../processes/cluster.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('torch', 'tqdm')
const cluster = await Cluster.create(t, { fullSpeed: true })
const project = join(cluster.folder, 'project')
mkdirSync(project)
const write = (name: string, text: string) => writeFileSync(join(project, name), text)
const read = (pattern: string) => globSync(join(cluster.folder, pattern)).map(path => readFileSync(path, 'utf8'))

async function mesh(...args: string[]) {
  const { child, output } = cluster.command([...args, '--node', join(cluster.folder, 'a')], {}, ['env', '-C', project])
  await ended(child)
  return { code: child.exitCode, output: output() }
}

write(
  'train.py',
  `import atexit, os, sys, time, torch, gradmesh
from tqdm import tqdm

print("\\x1b[32mloading\\x1b[0m with", os.environ.get("TOKEN"))
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loader = torch.utils.data.DataLoader(torch.ones(16, 1), batch_size=2)
job = gradmesh.attach(model, optimizer)
notes = open(f"{job.output_dir}/notes.txt", "w")
atexit.register(lambda: print("handler", notes.write("written at exit"), end=""))
for epoch in job.epochs(1):
    for step in tqdm(job.steps(loader), total=8, mininterval=0):
        for x in step:
            model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        print("step", job.step)
        if job.step == 3:
            while not os.path.exists(${JSON.stringify(join(cluster.folder, 'go'))}):
                time.sleep(0.05)
            breakpoint()
`
)

t.test('in a terminal, a script has its colours, a moving bar, a debugger and its exit handlers', { skip }, async t => {
  const inTerminal = 'import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))'
  const launcher = fileURLToPath(new URL('../../../../cli/launcher.mjs', import.meta.url))
  const args = ['train', 'train.py', '--embedded', '--trainers', '1', '--python', python, '--out', join(cluster.folder, 'local')]
  const env = { ...process.env, XDG_STATE_HOME: cluster.folder, TERM: 'xterm', CI: '', NO_COLOR: '' }
  const child = spawn(python, ['-c', inTerminal, process.execPath, launcher, ...args], { cwd: project, env })
  t.teardown(() => void child.kill())
  let output = ''
  child.stdout.on('data', chunk => (output += chunk))
  await until('the moving bar', () => / [0-7]\/8 /.test(output) || child.exitCode !== null)
  writeFileSync(join(cluster.folder, 'go'), '')
  await until('the prompt', () => output.includes('(Pdb) ') || child.exitCode !== null)
  child.stdin.write('p job.step * 1111\nc\n')
  await ended(child)
  t.equal(child.exitCode, 0, output)
  t.equal(output.split('\x1b[32mloading').length, 2, 'the coloured line appears once')
  t.match(output, /\(Pdb\) [\s\S]*3333/)
  const kept = output.split('\r\n').map(line => line.split('\r\x1b[2K').at(-1)!)
  t.match(
    kept.filter(line => /\d%\|/.test(line)),
    { length: 1, 0: / 8\/8 / }
  )
  t.ok(kept.includes('handler 15'))
  t.same(read('local/output/notes.txt'), ['written at exit'])
})

t.test('on two nodes', { skip }, async t => {
  for (const name of ['a', 'b']) await cluster.join(name, ['--python', python])
  await cluster.members(2)
  writeFileSync(join(cluster.folder, 'go'), '')

  await t.test("the main trainer's output is shown once, and every trainer's can be had without its secrets", async t => {
    const out = join(cluster.folder, 'two')
    const { code, output } = await mesh('train', 'train.py', '--trainers', '2', '--name', 'two', '--env', 'TOKEN=xyzzy', '--out', out)
    t.equal(code, 0, output)
    t.same(output.match(/^(loading|step \d$|handler).*/gm), [
      'loading with ***',
      ...[1, 2, 3, 4, 5, 6, 7, 8].map(n => `step ${n}`),
      'handler 15'
    ])
    t.match(output, /breakpoint\(\) at train.py:21 is skipped/)
    t.equal((await mesh('logs', 'two', '--all-trainers')).output.match(/-cpu-0: step 8$/gm)?.length, 2)
    await mesh('fetch', 'two', '--out', join(cluster.folder, 'fetched'))
    const files = read('fetched/printed/*.log')
    t.match(files, { length: 2, 0: /with \*\*\*\n[\s\S]*step 8\n/, 1: /with \*\*\*\n[\s\S]*step 8\n/ })
    t.same(read('two/printed/*.log'), files)
  })

  await t.test('after 3,000 quick lines, the result and the traceback are shown, and no line is lost', async t => {
    write(
      'chatty.py',
      'for i in range(3000):\n    print("line", i)\nprint("é" * 9000)\nprint("accuracy 0.93")\ndef save():\n    return {}["output"]\nsave()\n'
    )
    const { code, output } = await mesh('run', 'chatty.py', '--nnodes', '1', '--name', 'chatty', '--out', join(cluster.folder, 'chatty'))
    t.equal(code, 1)
    t.match(output, /^accuracy 0.93$/m)
    t.match(output, 'line 6, in save')
    t.same(output.match(/^(line \d+|é+)$/gm), [...Array.from({ length: 3000 }, (_, i) => `line ${i}`), 'é'.repeat(9000)])
    const whole = (await mesh('logs', 'chatty', '--whole')).output
    t.equal(whole.match(/^line \d+$/gm)?.length, 3000)
    const trainer = /^==> (.*) <==$/m.exec(whole)![1]!
    t.same([(await mesh('logs', 'chatty', '--trainer', trainer)).output], read('chatty.printed/*.log'))
    t.match(await mesh('logs', 'chatty', '--trainer', 'x'), { code: 2, output: `use one of ${trainer}` })
  })
})

t.test('the final loss is the mean of all samples, however they were divided, and a run without a step has none', { skip }, async t => {
  write(
    'constant.py',
    `import torch, gradmesh
model = torch.nn.Embedding.from_pretrained(torch.tensor([[0.0], [0.0], [0.0], [8.0]]), freeze=False)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-9)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(range(4), batch_size=3)):
        for x in step:
            model(x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
`
  )
  const train = async (flag: string) => {
    const args = ['train', 'constant.py', '--embedded', '--trainers', '2', '--python', python, flag, join(cluster.folder, 'constant')]
    const { child, output } = cluster.command(args, {}, ['env', '-C', project])
    await ended(child)
    t.equal(child.exitCode, 0, output())
    return output()
  }
  t.match(await train('--out'), /^training loss 2\.000$/m)
  const resumed = await train('--resume')
  t.match(resumed, 'no step was trained, because the run was complete at step 2')
  t.notMatch(resumed, 'training loss')
})
