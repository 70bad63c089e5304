/** Collects the trials that run as plain Python would, and reads their scores from what they have left. Another metric repeats no trial. */
import { createReadStream, existsSync, readdirSync } from 'node:fs'
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { UnreachableError } from '../../common/index.ts'
import { RUN_FOLDERS, ScriptResults } from '../../files/index.ts'
import { isFinal, type NodeService, trainerName } from '../../node/service-types.ts'
import { fetchSaved } from '../../training/torchrun/results.ts'
import { fileValueOf, parseFileMetric, printedNamesIn, printedValueOf } from '../../training/torchrun/score.ts'
import { PRINTED_FOLDER, saveScriptOutput } from '../script-output.ts'

/** A message suggests at most this many of the names that a script has printed. */
const MAX_NAMES = 12

/** Follows a job to its end, and puts its output and its files into a folder. Those of a job that has failed show why. */
export async function collectPlain(
  service: NodeService,
  job: string,
  folder: string,
  options: { signal: AbortSignal; warn(message: string): void }
): Promise<{ state: 'done'; job: string; printed: string[] } | { state: 'failed'; job: string; message: string }> {
  const { signal, warn } = options
  // A script that has started again elsewhere has several logs, and the last value is in the one that has grown last.
  const logs = new Set<string>()
  for await (const event of service.follow(job, { signal })) {
    if (event.type === 'paused' || (event.type === 'log' && event.level === 'error')) warn(`job ${job}: ${event.message}`)
    if (event.type !== 'log' || event.printed === undefined) continue
    const log = `${job}-${trainerName(event.host ?? event.node, event.printed.device)}.log`
    logs.delete(log)
    logs.add(log)
  }
  signal.throwIfAborted()
  const { state, message = `the job was ${state}` } = await service.job(job, { signal })
  if (!isFinal(state)) throw new UnreachableError(`the node stopped reporting job ${job} before it ended`)
  await fetchSaved(service, job, join(folder, 'saved'), options)
  const saved = await saveScriptOutput(service, job, join(folder, PRINTED_FOLDER), options)
  await new ScriptResults({ service }, job, folder, options).fetch()
  if (state !== 'done') return { state: 'failed', job, message: message.replace(/; to get what it has saved, run: .*$/, '') }
  const order = [...logs]
  const printed = saved === 0 ? [] : readdirSync(join(folder, PRINTED_FOLDER)).sort((a, b) => order.indexOf(a) - order.indexOf(b))
  return { state, job, printed }
}

/** Returns a trial's last value of a metric, which may be NaN. @param printed - the names of its logs, in their order */
export async function scoreOf(folder: string, printed: readonly string[], metric: string): Promise<number | undefined> {
  const inFile = parseFileMetric(metric)
  if (inFile !== undefined) {
    const files = join(folder, RUN_FOLDERS.project)
    return existsSync(files) ? fileValueOf(inFile, files, readdirSync(files, { recursive: true, encoding: 'utf8' })) : undefined
  }
  const valueIn = printedValueOf(metric)
  let last: number | undefined
  for await (const line of linesOf(folder, printed)) last = valueIn(line) ?? last
  return last
}

/** Returns the names of the last values that a trial has printed. */
export async function printedNames(folder: string, printed: readonly string[]): Promise<string[]> {
  let names: string[] = []
  for await (const line of linesOf(folder, printed)) {
    const found = printedNamesIn(line)
    names = [...new Set([...names.filter(name => !found.includes(name)), ...found])].slice(-MAX_NAMES)
  }
  return names
}

async function* linesOf(folder: string, printed: readonly string[]): AsyncGenerator<string> {
  for (const path of printed.map(name => join(folder, PRINTED_FOLDER, name)).filter(existsSync))
    yield* createInterface({ input: createReadStream(path) })
}
