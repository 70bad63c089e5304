import { mkdirSync, realpathSync, utimesSync, writeFileSync } from 'node:fs'
import { dirname, join } from 'node:path'
import t from 'tap'
import { entryAt, privateFolderAt } from '../../../files/projects/index.ts'
import { isShared } from '../../../jobs/branch-lineage.ts'
import { withWorld } from '../../../training/torchrun/placeholders-core.ts'
import { resumptionOf } from '../../../training/torchrun/restarts/arguments-core.ts'
import { LocalDisk } from '../../../training/torchrun/restarts/local-disk.ts'
import { allowsOtherSizes, chooseLayout, type SizeRules } from '../../../training/torchrun/restarts/sizes-core.ts'
import { isWholeSave, savesOfSoleWriter } from '../../../training/torchrun/restarts/writers-core.ts'

const root = realpathSync(t.testdir())
let projects = 0

/** Returns the arguments after the job has written some files, in this order. Lists are separated by spaces. */
function resumed(args: string, written: string, earlier = '', shrunkTo?: number): string | undefined {
  const project = privateFolderAt(join(root, String(projects++)), '/srv/project')
  const write = (path: string, i: number) => {
    const file = join(project.cwd, path)
    mkdirSync(dirname(file), { recursive: true })
    writeFileSync(file, /\.(yaml|json|log)$/.test(path) ? 'text' : Uint8Array.of(0x80, 4))
    utimesSync(file, 10 * i, 10 * i)
    return { ...entryAt(project.cwd, path)!, path: `project/${path}` }
  }
  for (const path of earlier.match(/\S+/g) ?? []) write(path, 100)
  const entries = written.split(' ').map(write)
  const disk = new LocalDisk({ project, entries, checkpointFolder: join(root, 'none'), starts: 1, since: 0, shrunkTo })
  return resumptionOf(args.split(' '), disk).args?.join(' ')
}

t.test("a pattern names the job's newest checkpoint, its name or its number", async t => {
  const steps = 'out/step-8.pt out/step-012.pt'
  t.equal(resumed('--resume=out/step-*.pt', steps, 'out/step-90.pt'), '--resume=out/step-012.pt')
  t.equal(resumed('-r /srv/project/*/step-*', steps), '-r /srv/project/out/step-012.pt')
  t.equal(resumed('--step={number:out/step-*.pt}', `${steps} out/step-best.pt`), '--step=12')
  t.equal(resumed('{name:out/*} {saved:out}', steps), 'step-012.pt')
  t.equal(resumed('ckpt=v_*/epoch=*.ckpt', 'v_1/epoch=3.ckpt v_0/epoch=4.ckpt'), 'ckpt=v_0/epoch=4.ckpt')
  t.equal(resumed('--from=c-*', 'c-1/model c-1/optimizer c-2/model'), '--from=c-1', 'an unfinished folder is passed over')
  t.equal(resumed('--from=c-*', 'c-1/rank0.pt c-1/rank1.pt c-2/rank0.pt'), '--from=c-1', 'so is half of the shards')
  t.equal(resumed('--from=c-*', 'c-1/rng-0 c-1/rng-1 c-2/rng-0', '', 1), '--from=c-2', 'a smaller world has fewer files')
})

t.test('an argument waits for the checkpoint that it stands for', async t => {
  for (const args of ['--resume=out/last.pt', '--resume out/last.pt', '--resume', '--from=out', 'out/last', 'out/*.pt']) {
    t.equal(resumed(args, 'out/settings.yaml out/train.log', 'out/last.pt'), undefined, args)
    t.equal(resumed(args, 'out/settings.yaml out/last.pt'), args.replace('*', 'last'))
  }
  t.equal(resumed('--resume=last.pt', 'sample.png'), undefined)
  t.equal(resumed('--resume=state.json', 'settings.yaml', 'state.json'), undefined)
})

t.test('words, addresses, configurations and checkpoints that are texts keep their released meaning', async t => {
  const words = '--init_from=resume --rate=0.1 org/model s3://bucket/last.pt --config=resume.yaml'
  t.equal(resumed(words, 'last.pt', 'resume.yaml'), words)
  t.equal(resumed('--resume', 'state.json', 'data/train.bin'), '--resume')
  t.equal(resumed('--resume', '1.json 2.json', 'train.bin'), '--resume')
})

t.test('a script gets the largest size that may work, on equal nodes if possible', async t => {
  const any: SizeRules = { nnodes: { min: 1, max: 9 }, nprocPerNode: 'auto', args: [] }
  t.same(chooseLayout([1, 3], any), [1, 3])
  t.same(chooseLayout([4, 4, 4], { ...any, args: ['-b={64/world_size}'] }), [4, 4, 0])
  t.same(chooseLayout([4, 4], { ...any, worldSizes: [6, 12] }), [3, 3])
  t.same(chooseLayout([4, 4], { ...any, worldSizes: [5] }), [3, 2])
  t.same(chooseLayout([4, 4], { ...any, worldSizes: [6], nprocPerNode: 4 }), undefined)
  t.same(chooseLayout([8, 8], any, { working: [24], failing: [16] }), [6, 6])
  t.same(chooseLayout([1, 1], { ...any, nnodes: { min: 2, max: 3 } }, { working: [3], failing: [2] }), undefined)
  t.same(chooseLayout([1, 1, 1], any, { working: [3, 1], failing: [2] }), [1, 1, 1])
})

t.test("placeholders are filled, and a program's own braces stay", async t => {
  const world = { world_size: 4, nnodes: 2, nproc_per_node: 2, node_rank: 1, local_rank: 0, master_addr: 'a', master_port: 9 }
  t.equal(withWorld('tcp://{master_addr}:{master_port} {node_rank} {256/world_size}', world), 'tcp://a:9 1 64')
  const own = `\${world_size} {epoch} {"a":1} {constructor}`
  t.equal(withWorld(own, world), own)
})

t.test("a survivor's files are saved only if they are a whole checkpoint", async t => {
  const alone = [1, 2].map(step => [[`${step}/model`, `${step}/optimizer`], []])
  t.ok(isWholeSave(['3/model', '3/optimizer'], savesOfSoleWriter(0, alone, [])))
  t.notOk(isWholeSave(['3/model'], savesOfSoleWriter(0, alone, [])))
  t.notOk(savesOfSoleWriter(1, alone, []))
  t.notOk(savesOfSoleWriter(0, [[['shard-0'], ['shard-1']]], []))
  t.notOk(savesOfSoleWriter(0, [], [['shard-0'], ['shard-1']]))
  t.ok(savesOfSoleWriter(1, [[['last.pt'], ['last.pt']]], []))
})

t.test('two branches share the checkpoint folders of their common generations', async t => {
  const shared = (name: string) => isShared(`checkpoints/${name}/manifest.json`, { generation: 2, step: 5 })
  t.same(['0000000100000009', '0000000200000001'].map(shared), [true, false])
})

t.test('a script keeps its first number of ranks, unless the user has allowed others', async t => {
  const rules: SizeRules = { nnodes: { min: 1, max: 99 }, nprocPerNode: 'auto', args: [], keepsSize: true }
  const begun = { working: [4], failing: [] }
  t.same(chooseLayout([2, 1], rules), [2, 1])
  t.same(chooseLayout([2, 1], rules, begun), undefined)
  t.same(chooseLayout([2, 2, 2], rules, begun), [2, 2, 0])
  t.same(chooseLayout([1, 3], rules, begun), [1, 3])
  for (const spec of [{}, { nnodes: { min: 2, max: 2 } }, { args: ['{world_size}'] }]) t.notOk(allowsOtherSizes({ args: [], ...spec }))
  for (const spec of [
    { nnodes: { min: 1, max: 2 } },
    { worldSizes: [2, 4] },
    { args: ['{8/world_size}'] },
    { onSplit: 'continue' as const }
  ])
    t.ok(allowsOtherSizes({ args: [], ...spec }))
})
