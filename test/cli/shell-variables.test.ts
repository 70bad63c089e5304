import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { withoutSecrets } from '../../files/projects/index.ts'
import { jobEnvironment, shellEnvironment } from '../../jobs/python/node-variables.ts'
import { describeOtherRegion, regionOf } from '../../training/trainer/script/region.ts'
import { TestWorld } from './world.ts'

const SCRIPT = `import os, wandb
class Settings: momentum: float = 0.9
os.getenv("LR"), os.getenv("DECAY"), os.environ['MODEL_PATH'], os.getenv("HF_TOKEN"), os.getenv("HOME"), os.getenv("DATA_DIR")
sizes = [name for name in os.environ if name.startswith("TRAIN_")]`
const TRAVELLING = {
  LR: '0.05',
  MODEL_PATH: '/models/a',
  TRAIN_SIZE: '1',
  OF_CONFIG: 'a b',
  OF_SHELL: '2',
  MOMENTUM: '0',
  WANDB_MODE: 'offline'
}
const STAYING = { UNREAD: 'canary', HF_TOKEN: 'canary-secret', WANDB_API_KEY: 'canary-key', WANDB_DIR: '/canary', HOME: '/canary' }

async function submit(t: Test, command: string, env: (cwd: string) => object = () => ({})) {
  const world = new TestWorld()
  t.teardown(() => world.close())
  Object.assign(world.env, TRAVELLING, STAYING, env(world.cwd))
  mkdirSync(join(world.cwd, 'src'))
  writeFileSync(join(world.cwd, 'train.py'), SCRIPT)
  writeFileSync(join(world.cwd, 'train.sh'), 'python train.py --size $OF_SHELL')
  writeFileSync(join(world.cwd, 'config.yaml'), `rate: $\{oc.env:OF_CONFIG,0.1}`)
  const node = await world.node('node', { events: [{ type: 'state', job: 'job-1', state: 'stopped' }] })
  await world.mesh(...command.split(' '))
  return node.submitted[0]!
}

t.test('the variables that the project names travel, and neither a secret nor any other does', async t => {
  for (const command of ['train train.py', 'run train.sh --detach', 'sweep train.py --vary size=1,2']) {
    const spec = await submit(t, command)
    t.strictSame(spec.shell!.values, TRAVELLING, command)
    t.notMatch(JSON.stringify(spec), /canary|UNREAD/)
    t.strictSame(withoutSecrets(spec).shell, { values: { ...TRAVELLING, MODEL_PATH: null, OF_CONFIG: null } })
  }
})

t.test("a node adds what describes its machine and what its owner passes, but no setting that the project's code names", async t => {
  const { shell } = await submit(t, 'train train.py', () => ({ DATA_DIR: '/mine' }))
  const own = { HOME: '/node', HF_HUB_OFFLINE: '1', DATA_DIR: '/theirs' }
  const node = { ...own, LR: '9', DECAY: '0.5', TRAIN_OTHER: '1', GRADMESH_PASS_ENV: 'DATA_DIR' }
  const found = Object.entries(jobEnvironment(shellEnvironment(shell!, node), node)).filter(([name]) => !name.startsWith('GRADMESH_'))
  t.strictSame(Object.fromEntries(found), { ...own, ...TRAVELLING })
})

t.test("the shell's PYTHONPATH comes first, with the project's folders relative to the job's copy", async t => {
  const checkout = t.testdir({ library: {}, 'tool.py': '', 'README.md': '' })
  const { shell } = await submit(t, 'train train.py', cwd => ({ PYTHONPATH: `${cwd}/src:${checkout}:/nowhere` }))
  t.equal(shellEnvironment(shell!, { PYTHONPATH: '/node' })['PYTHONPATH'], `src:${checkout}:/node`)
  t.strictSame(shell!.modules, { library: checkout, tool: checkout })
})

t.test('a node that stays out is told of its other time zone and locale, unless the job sets them', async t => {
  const [main, own] = [regionOf({ TZ: 'Etc/UTC' }), regionOf({ TZ: ':/usr/share/zoneinfo/Asia/Tokyo', LANG: 'de_DE.utf8' })]
  t.match(
    describeOtherRegion(own, main, []),
    /time zone Asia\/Tokyo instead of UTC and the locale de_DE.UTF-8 .* --env TZ=UTC --env LC_ALL=C.UTF-8$/
  )
  t.equal(describeOtherRegion(own, main, ['TZ', 'LC_ALL']), undefined)
  t.equal(describeOtherRegion(regionOf({ TZ: 'UTC', LANG: 'C.utf8' }), main, []), undefined)
})
