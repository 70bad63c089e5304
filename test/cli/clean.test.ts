import { existsSync, linkSync, readFileSync, statSync, symlinkSync, utimesSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { findDeliveredFiles } from '../../files/index.ts'
import { write } from '../files/job.ts'
import { TestWorld } from './world.ts'

const large = (value: number) => Buffer.alloc(2e6, value)

function world(t: Test) {
  const world = new TestWorld()
  t.teardown(() => world.close())
  const run = async (...args: string[]) => {
    const printed = { stdout: world.stdout.text.length, stderr: world.stderr.text.length }
    const code = await world.mesh(...args)
    return { code, stdout: world.stdout.text.slice(printed.stdout), stderr: world.stderr.text.slice(printed.stderr) }
  }
  return { folder: world.folder, run }
}

/** Writes two runs of a script, of which the second has replaced the results of the first. */
function writeRuns(project: string): void {
  const add = (path: string, content: string | Buffer) => {
    write(project, path, content)
    utimesSync(join(project, path), 1e9, 1e9)
  }
  for (const [run, value] of Object.entries({ a: 1, b: 2 })) {
    add(`runs/${run}/config.json`, JSON.stringify({ job: run, spec: { project, scriptArgs: [] } }))
    add(`runs/${run}/metrics.jsonl`, '')
    add(`runs/${run}/model.safetensors`, large(3))
    add(`runs/${run}/project-files/out/last.pt`, large(value))
    for (const step of ['00000001', '00000002-keep', '00000003']) {
      add(`runs/${run}/checkpoints/${step}/state.safetensors`, large(4))
      add(`runs/${run}/checkpoints/${step}/manifest.json`, JSON.stringify({ job: run }))
    }
  }
  add('out/last.pt', large(2))
  add('runs/b/replaced-files/out/last.pt', large(1))
  add('runs/b/replaced-files/mine.pt', large(5))
  add('runs/b/project-files/near.pt', large(6))
  add('near.pt', large(6).fill(0, 100_000, 100_001))
  add('runs/b/project-files/linked/only.pt', large(7))
  symlinkSync('runs/b/project-files/linked', join(project, 'linked'))
}

t.test('mesh clean frees copies, and deletes what exists nowhere else only with --all, which names it', async t => {
  const w = world(t)
  writeRuns(w.folder)
  const has = (path: string) => existsSync(join(w.folder, 'runs', path))
  const inodeOf = (path: string) => statSync(join(w.folder, 'runs', path)).ino

  const shown = await w.run('clean')
  t.match(shown.stdout, /^runs\/a +0 B +4(\.0+)? MB\nruns\/b +4(\.0+)? MB +6(\.0+)? MB$/m)
  t.match(shown.stdout, /run: .*mesh clean --delete\n.*nowhere else, run: .*mesh clean --all\n/)
  t.match((await w.run('clean', '--all')).stdout, /^runs\/b\/replaced-files\/mine.pt \(a file that the job has replaced, /m)
  t.ok(has('b/project-files/out/last.pt') && has('b/replaced-files/mine.pt'))

  await w.run('clean', '--delete')
  t.notOk(has('b/project-files/out/last.pt'))
  t.same(await findDeliveredFiles(join(w.folder, 'runs/b'), w.folder), new Map([['out/last.pt', join(w.folder, 'out/last.pt')]]))
  t.equal(inodeOf('b/replaced-files/out/last.pt'), inodeOf('a/project-files/out/last.pt'))
  const unique = [
    'a/checkpoints/00000001',
    'a/model.safetensors',
    'b/checkpoints/00000001',
    'b/model.safetensors',
    'b/replaced-files/mine.pt'
  ]
  t.ok(unique.every(has))

  const { stdout } = await w.run('clean', '--all', '--delete')
  t.same(stdout.match(/(?<=^deleted what may exist nowhere else: runs\/)\S+/gm), unique)
  t.notOk(unique.some(has))
  const kept = ['a/checkpoints/00000002-keep', 'a/checkpoints/00000003', 'b/project-files/near.pt', 'b/project-files/linked/only.pt']
  t.ok(kept.every(has))
  t.ok(readFileSync(join(w.folder, 'runs/b/replaced-files/out/last.pt')).equals(large(1)))
  t.match((await w.run('clean')).stdout, 'there is nothing to free in 2 run folders')
})

t.test('mesh clean refuses a path that is no folder, and a damaged list of delivered files', async t => {
  const w = world(t)
  t.match(await w.run('clean'), { code: 2, stderr: /runs is not a folder/ })
  writeRuns(w.folder)
  writeFileSync(join(w.folder, 'runs/b/delivered-files.json'), '{')
  t.match(await w.run('clean', 'runs/b', '--delete'), { code: 2, stderr: /delivered-files.json is damaged/ })
  t.ok(existsSync(join(w.folder, 'runs/b/project-files/out/last.pt')))
})

t.test("mesh clean says how much a node's hard links keep in use", async t => {
  const w = world(t)
  writeRuns(w.folder)
  linkSync(join(w.folder, 'runs/b/project-files/out/last.pt'), join(w.folder, 'object'))
  linkSync(join(w.folder, 'runs/a/checkpoints/00000001/state.safetensors'), join(w.folder, 'state'))
  t.match((await w.run('clean', '--all', '--delete')).stdout, /^4\.0+ MB of that stays in use through other hard links/m)
  t.match(await w.run('clean', 'out'), { code: 2, stderr: /out has no run folder/ })
})
