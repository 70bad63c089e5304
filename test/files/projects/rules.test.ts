import { join } from 'node:path'
import t from 'tap'
import { IgnoreRules } from '../../../files/projects/rules.ts'

const LINES = ['données', '*.ckpt', '!best.ckpt', '']
const files = {
  'UTF-8 with a byte order mark': `\ufeff${LINES.join('\r\n')}`,
  'UTF-16, as PowerShell writes it': Buffer.from(`\ufeff${LINES.join('\r\n')}`, 'utf16le'),
  'carriage returns': LINES.join('\r')
}

for (const [form, content] of Object.entries(files)) {
  t.test(`the rules apply in a file with ${form}`, async t => {
    const folder = t.testdir({ '.meshignore': content })
    const rules = new IgnoreRules()
    await rules.read(folder)
    const sent = ['données', 'last.ckpt', 'best.ckpt'].filter(name => !rules.ignores(join(folder, name), false))
    t.same(sent, ['best.ckpt'])
  })
}

t.test('a rule may contain a carriage return', async t => {
  const folder = t.testdir({ '.meshignore': 'Icon[\r]\n' })
  const rules = new IgnoreRules()
  await rules.read(folder)
  t.ok(rules.ignores(join(folder, 'Icon\r'), false))
  t.notOk(rules.ignores(join(folder, 'Icon'), false))
})
