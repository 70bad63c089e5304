import { createHash } from 'node:crypto'
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import t, { type Test } from 'tap'
import { InvalidParametersError } from '../../common/index.ts'
import type { JobEvent } from '../../node/service-types.ts'
import { describeOtherRegion, regionOf } from '../../training/trainer/script/region.ts'
import { TestWorld } from './world.ts'

const SHELL = { LR: 'canary', SAME: '1', OTHER: 'mine', UNREAD: '1', OF_CONFIG: '1', OF_LIBRARY: '1', TRAIN_SIZE: '1', HOME: '/nowhere' }
const digest = (assignment: string) => Number.parseInt(createHash('sha256').update(assignment).digest('hex').slice(0, 4), 16)
const read = (direct: object, indirect = {}, node = 'a'): JobEvent => ({
  type: 'log',
  level: 'debug',
  message: '',
  node,
  variables: { direct, indirect }
})

async function train(t: Test, args: string, events: JobEvent[], { refusal = '', env = {}, command = 'train' } = {}) {
  const world = new TestWorld()
  t.teardown(() => world.close())
  Object.assign(world.env, SHELL, env)
  writeFileSync(join(world.cwd, 'train.py'), 'sizes = [name for name in os.environ if name.startswith("TRAIN_")]')
  writeFileSync(join(world.cwd, 'config.yaml'), `rate: $\{oc.env:OF_CONFIG,0.1}`)
  const node = await world.node('node', { events: [...events, { type: 'state', job: 'job-1', state: 'stopped' }] })
  if (refusal !== '') node.refusal = new InvalidParametersError(refusal)
  await world.mesh(command, ...args.split(' '))
  const text = world.stdout.text + world.stderr.text
  t.notMatch(text + JSON.stringify(node.submitted), 'canary', 'no value travels or is printed')
  return text.split('\n').filter(line => line.includes('your shell sets'))
}

t.test('the command warns once of what the script reads and only the shell has, and adds --env', async t => {
  const direct = { LR: -1, SAME: digest('SAME=1'), OTHER: digest('OTHER=theirs'), HOME: -1, UNSET: -1 }
  const events = [read(direct, { OF_CONFIG: -1, OF_LIBRARY: -1 }), read(direct, {}, 'b')]
  t.match(await train(t, 'train.py --out run -- --size 3', events), {
    length: 1,
    0: /reads LR and OF_CONFIG and OTHER, .* run: npx mesh train --env LR --env OF_CONFIG --env OTHER train.py -- --size 3$/
  })
  t.same(await train(t, 'train.py --env OTHER=theirs', [read({ OTHER: digest('OTHER=theirs') })]), [])
})

t.test('a sweep warns once for all trials, but not of a variable that it varies', async t => {
  const [events, command] = [[read({ LR: -1, OTHER: -1 })], 'sweep']
  t.match(await train(t, 'train.py --vary env.OTHER=1,2 --out all', events, { command }), {
    length: 1,
    0: /reads LR, .* run: npx mesh sweep --env LR train.py --vary env.OTHER=1,2 --out all$/
  })
  t.match(await train(t, 'train.py --vary size=1,2', [], { command, refusal: "Python raised KeyError: 'LR'" }), [/sweep --env LR /])
})

t.test('after a listing of all variables, those that the project names count', async t => {
  t.match(await train(t, 'train.py', [read({}, { '*': -1, OF_CONFIG: digest('OF_CONFIG=1') })]), { length: 1, 0: /reads TRAIN_SIZE,/ })
})

t.test('a detached job is judged by what it has read, or by its project if it has not started', async t => {
  t.match(await train(t, 'train.py --detach', [read({ LR: -1 })]), { length: 1, 0: /reads LR,/ })
  t.match(await train(t, 'train.py --detach', []), { length: 1, 0: /may read OF_CONFIG and TRAIN_SIZE,/ })
})

t.test('a failure names the variable of its KeyError, and a failed import PYTHONPATH', async t => {
  t.match(await train(t, 'train.py', [], { refusal: "Python raised KeyError: 'LR'" }), [/--env LR /])
  const message = "Python raised ModuleNotFoundError: No module named 'net'"
  const env = { PYTHONPATH: 'src' }
  t.match(await train(t, 'train.py', [], { refusal: message, env }), [/--env PYTHONPATH train.py$/])
  t.match(await train(t, 'train.py', [{ type: 'log', level: 'error', message, node: 'b' }], { env }), [/--env PYTHONPATH/])
  t.notMatch((await train(t, 'train.py', [], { refusal: message })).join(), 'PYTHONPATH')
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
