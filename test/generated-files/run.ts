// `npm run test:generated-files` runs this file. README.md explains the method.
import { Command, InvalidArgumentError } from 'commander'
import { integer } from '../chaos/options.ts'
import { networkUnavailable } from '../hosts/index.ts'
import { findPython } from '../interop/support/programs.ts'
import { type Finding, passes, VERDICTS, verdictOf } from './compare.ts'
import { type Findings, Runner } from './runner.ts'
import { SCENARIOS, SEEDS_PER_SCENARIO, scenariosOf } from './scenarios.ts'
import { generateScript, type Script } from './script.ts'
import { TRAIT_NAMES } from './traits.ts'

const SHOWN_FINDINGS = 3

interface Options {
  from: number
  count: number
  seeds?: number[]
  perJob: number
  scenario?: string[]
  traits?: string[]
  keep?: string
  verbose?: boolean
  show?: boolean
}

const parseSeed = integer(0, 2 ** 48)
const scenarioNames = Object.keys(SCENARIOS)
const program = new Command('npm run test:generated-files --')
  .description("compare the files of generated scripts on real nodes with plain Python's (test/generated-files/README.md)")
  .option('--from <seed>', 'the first seed', parseSeed, 0)
  .option('--count <n>', 'the number of scripts', integer(1, 100_000), 10)
  .option('--seeds <a,b>', 'run these seeds instead', text => text.split(',').map(parseSeed))
  .option('--per-job <n>', 'the most scripts that share a job', integer(1, 100), SEEDS_PER_SCENARIO)
  .option('--scenario <a,b>', `force one job for each of these, in the same project: ${scenarioNames.join(', ')}`, listOf(scenarioNames))
  .option('--traits <a,b>', `force these: ${TRAIT_NAMES.join(', ')}`, listOf(TRAIT_NAMES))
  .option('--keep <dir>', "keep each job's folders and logs here")
  .option('--verbose', 'print every difference, also those that pass')
  .option('--show', 'print the scripts, and run nothing')
  .exitOverride(error => process.exit(error.exitCode === 0 ? 0 : 2))
  .parse()
const options = program.opts<Options>()
const seeds = options.seeds ?? Array.from({ length: options.count }, (_, index) => options.from + index)
const scripts = [...new Set(seeds)].map(seed => generateScript(seed, options.traits))
const scenariosFor = ({ seed }: Script) => options.scenario ?? scenariosOf(seed)

if (options.show) for (const script of scripts) show(script)
else await runAll()

async function runAll(): Promise<void> {
  const python = findPython('torch')
  const unavailable = networkUnavailable() ?? python.skip
  if (unavailable) program.error(`cannot run: ${unavailable}`)
  const runner = new Runner(python.path, options.keep)
  const all: Finding[][] = []
  for (const alike of Map.groupBy(scripts, kindOf).values()) {
    for (const group of chunks(alike, options.perJob)) {
      const started = performance.now()
      const findings = await runner.run(group, scenariosFor(group[0]!))
      const title = `seeds ${group[0]!.seed} to ${group.at(-1)!.seed}, --scenario ${scenariosFor(group[0]!)}`
      console.log(`${title}: ${summary([...findings.values()], started)}`)
      report(findings)
      all.push(...findings.values())
    }
  }
  runner.close()
  console.log(`${all.length} scripts in ${runner.jobs} jobs: ${summary(all, 0)}`)
  process.exitCode = all.every(passes) ? 0 : 1
}

/** A script that writes outside its project may stop a job whose main trainer moves, so the others then get a job of their own. */
function kindOf(script: Script): string {
  const scenarios = scenariosFor(script)
  const isApart = scenarios.some(name => SCENARIOS[name]!.movesMain) && script.folder.startsWith('../')
  // The files behind a link return to the submitter's disk, and the others do not.
  return `${scenarios} ${isApart && (script.isLinked ? 'linked' : 'outside')}`
}

function report(findings: Findings): void {
  const printed = new Set<string>()
  for (const [{ seed, traits }, own] of findings) {
    const relevant = own.filter(finding => options.verbose || !passes([finding]))
    if (relevant.length > 0) console.log(`  seed ${seed} ${verdictOf(own)}: ${traits}`)
    const fresh = relevant.filter(({ text }) => !printed.has(text))
    const shown = options.verbose ? fresh : fresh.slice(0, SHOWN_FINDINGS)
    for (const { verdict, text } of shown) {
      console.log(`    ${verdict}: ${text}`)
      printed.add(text)
    }
    if (shown.length < fresh.length) console.log(`    and ${fresh.length - shown.length} more`)
  }
}

function summary(all: Finding[][], started: number): string {
  const counts = VERDICTS.map(verdict => `${all.filter(own => verdictOf(own) === verdict).length} ${verdict}`)
  return `${counts.join(', ')} (${Math.round((performance.now() - started) / 1000)} s)`
}

function show(script: Script): void {
  console.log(`# --seeds ${script.seed} --scenario ${scenariosFor(script)} --traits ${script.traits}`)
  console.log(`# ${Object.keys(script.files).join(' ')}\n${script.files[`script_${script.name}.py`]}`)
}

function chunks<T>(items: T[], size: number): T[][] {
  return [...Map.groupBy(items, (_, index) => Math.floor(index / size)).values()]
}

function listOf(known: string[]): (text: string) => string[] {
  return text => {
    const unknown = text.split(',').find(name => !known.includes(name))
    if (unknown !== undefined) throw new InvalidArgumentError(`'${unknown}' is none of ${known.join(', ')}.`)
    return text.split(',')
  }
}
