// `npm run test:exhaustive -- [NAME …] [--deeper N]` searches the subjects of models.ts. The real cores must pass, and each broken variant
// must fail within the same bounds. With --deeper, each run may have N more faults.
import { parseArgs } from 'node:util'
import { type Subject, subjects } from './models.ts'
import { type Bounds, search } from './search.ts'

const count = (n: number) => n.toLocaleString('en-US')

/** @returns whether the real cores have passed and all variants were caught */
function check({ real, broken }: Subject, allBounds: Bounds[]): boolean {
  let hasPassed = true
  for (const bounds of allBounds) {
    const started = performance.now()
    const { states, messages, violation, trace } = search(real, bounds)
    const seconds = ((performance.now() - started) / 1000).toFixed(1)
    const limits = `faults ${bounds.faults}, delays ${bounds.delays}, crashes ${bounds.crashes}`
    console.log(`  ${limits}: ${count(states)} states, with up to ${messages} messages in a run, in ${seconds} s`)
    if (violation === undefined) continue
    console.log([...trace, `FAILED: ${violation.message}`].join('\n'))
    hasPassed = false
  }
  for (const [bug, model] of Object.entries(broken)) {
    const isCaught = allBounds.some(bounds => {
      const { violation, faults } = search(model, bounds)
      if (violation !== undefined) console.log(`  caught that ${bug}, with faults ${faults}: ${violation.checker}`)
      return violation !== undefined
    })
    if (!isCaught) console.log(`  FAILED to catch that ${bug}`)
    hasPassed &&= isCaught
  }
  return hasPassed
}

const { values, positionals } = parseArgs({ allowPositionals: true, options: { deeper: { type: 'string', default: '0' } } })
if (!/^\d$/.test(values.deeper) || positionals.some(name => !Object.hasOwn(subjects, name))) {
  console.error(`usage: npm run test:exhaustive -- [NAME …] [--deeper 0..9]\nnames: ${Object.keys(subjects).join(', ')}`)
  process.exit(2)
}
for (const name of positionals.length > 0 ? positionals : Object.keys(subjects)) {
  const subject = subjects[name]!
  console.log(`${name}: ${subject.description}`)
  const bounds = subject.bounds.map(given => ({ ...given, faults: given.faults + Number(values.deeper) }))
  if (!check(subject, bounds)) process.exitCode = 1
}
