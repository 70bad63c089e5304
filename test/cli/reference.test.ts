import t from 'tap'
import { cliReference } from '../../scripts/cli-reference.ts'
import { JOIN_FLAGS } from '../../scripts/test-environment.ts'

t.test('the reference lists the flags of mesh join whose variables the runner hides', async t => {
  const sections = cliReference().split(/^## /m)
  const join = sections.find(text => text.startsWith('mesh join\n'))!
  const flags = new Set(Array.from(join.matchAll(/^- `--(?:no-)?([\w-]+)/gm), ([, flag]) => flag))
  t.same(JOIN_FLAGS, [...flags].sort(), 'JOIN_FLAGS in scripts/test-environment.ts is complete and sorted')
})
