import t from 'tap'
import { chooseWheels, type Distribution, manifestSchema, planMatch, satisfies, usedPackages } from '../../../jobs/python/packages-core.ts'
import { planEnvironmentDeletions } from '../../../jobs/retention/environments.ts'

const platform = { python: 'cp312', system: 'linux_x86_64', torch: 'cuda' }
const parse = (text: string): (Distribution & { metadata: string })[] =>
  text.split(' ').map(item => {
    const [name = '', version = '', source] = item.split(':')
    return { name, version, source, metadata: '', extendsTorch: name === 'flash-attn' }
  })

t.test('a node installs only the difference, and keeps its own build of PyTorch', async t => {
  const listed = parse('a:1 b:2 c:1:abc lab:1:editable pip:26 flash-attn:2 nvidia-nccl-cu12:2.27 triton:3 torch:2.10.0+cu128')
  const plan = (torch: string, own: string, needsOfTorch = {}, distributions = listed) => {
    const receiver = { platform: { ...platform, torch }, installed: parse(own), needsOfTorch }
    const { plan, kept } = planMatch(manifestSchema.parse({ platform, distributions, sources: [] }), receiver)
    return [plan.pending.join(' '), plan.forOtherTorch.join(' '), [...kept.values()].join(', ')]
  }
  t.same(plan('cpu', 'a:1 b:1 c:1 extra:1 torch:2.10.0+cpu'), ['b c flash-attn nvidia-nccl-cu12 triton', 'flash-attn', ''])
  const old = 'a:1:editable b:1 c:1:abc flash-attn:2 nvidia-nccl-cu12:2.20 torch:2.9.0'
  t.same(plan('old', old, { b: '<2', 'nvidia-nccl-cu12': '==2.20' }), [
    'a triton',
    '',
    'b is 1 instead of 2, nvidia-nccl-cu12 is 2.20 instead of 2.27, torch is 2.9.0 instead of 2.10.0+cu128'
  ])
  t.same(plan('cuda', 'a:1 b:2 c:1:abc nvidia-nccl-cu12:2.27 torch:2.10.0+cu128'), ['flash-attn triton', '', ''])
  const stored = manifestSchema.parse({ platform, distributions: parse('a:1 triton:3'), sources: [] })
  t.same(usedPackages(stored, []), ['a'], "a stored list that does not describe its packages installs all but PyTorch's own at once")
})

t.test('a node sends only the wheels that fit the asking one', async t => {
  const tags = ['py3-none-any', 'cp39-abi3-manylinux_2_17_x86_64', 'cp312-cp312-linux_x86_64', 'cp312-cp312-linux_x86_64', undefined]
  const installed = parse('pure:1 stable:1 conda:1 flash-attn:1 egg:1').map((found, i) => ({
    ...found,
    tag: tags[i],
    isCondaBuild: i === 2
  }))
  const sent = (change: object, takesConda = true) =>
    chooseWheels({ platform: { ...platform, ...change }, distributions: installed, takesConda }, { platform, installed }).map(
      ({ name }) => name
    )
  t.same(sent({}), ['pure', 'stable', 'conda', 'flash-attn'])
  t.same(sent({ torch: 'cpu' }, false), ['pure', 'stable'])
  t.same(sent({ python: 'cp313' }), ['pure', 'stable'])
  t.same(sent({ system: 'linux_aarch64' }), ['pure'])
})

t.test('a name, a version or a path from another node cannot be an option or leave its folder', async t => {
  const isValid = (fields: object) => manifestSchema.safeParse({ platform, distributions: [], sources: [], ...fields }).success
  t.ok(isValid({ distributions: parse('a-b:1!2.0rc1+cpu'), sources: [{ roots: ['0/lab'], modules: {} }] }))
  for (const item of ['-e:1', 'a:--pre', 'a/b:1', 'a:1;b', 'a:1\n']) t.notOk(isValid({ distributions: parse(item) }), item)
  for (const root of ['/etc', '0/../..', '0\nimport os']) t.notOk(isValid({ sources: [{ roots: [root], modules: {} }] }), root)
})

t.test('versions are compared as PEP 440 says', async t => {
  for (const met of ['', '==2.10', '>=2.9,<3', '~=2.8', '==2.*', '!=2.9', '<=2.10.0']) t.ok(satisfies('2.10.0+cpu', met), met)
  for (const unmet of ['==2.9', '>2.10', '>=2.9,<2.10', '~=2.8.0', '!=2.10.*']) t.notOk(satisfies('2.10.0+cpu', unmet), unmet)
  for (const met of ['>=2.9', '>=2.10.0a1', '[extra] (>=2.9, <3) --hash=sha256:0']) t.ok(satisfies('2.10.0rc1', met), met)
  for (const unmet of ['>=2.10', '==2.10.0']) t.notOk(satisfies('2.10.0rc1', unmet), unmet)
  t.notOk(satisfies('1!1.0', '<2'), 'an epoch comes first')
})

t.test('environments get the space that ended jobs leave, and one in use always stays', async t => {
  const environments = Object.entries({ running: 999, newer: 800, older: 700, ancient: 1, interrupted: undefined })
  const deletions = planEnvironmentDeletions(
    environments.map(([folder, used]) => ({ folder, used, bytes: 30 })),
    { maxAgeMs: 500, maxBytes: 100, maxJobs: 0 },
    50,
    { now: 1000, inUseSince: 900 }
  )
  t.match(deletions, [
    { folder: 'older', reason: /--max-size/ },
    { folder: 'ancient', reason: /--max-age/ },
    { folder: 'interrupted', reason: /interrupted/ }
  ])
  t.equal(deletions.length, 3)
})
