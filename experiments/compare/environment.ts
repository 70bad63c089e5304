import { parseDelay, parseNetwork, readChurnTrace, readDelayTrace, readLinks, type SimulationInit } from '../simulator/index.ts'
import type { RunSpec } from './types.ts'

/** What of a simulated run is a text, or the name of a file. */
type Named = Pick<RunSpec, 'delay' | 'network' | 'links' | 'churn'>

/** The files that a run reads besides its data. */
export function filesOf({ delay, links, churn }: Named): string[] {
  const spec = parseDelay(delay)
  const files = [spec.model === 'trace' ? spec.file : undefined, links, churn !== undefined && 'trace' in churn ? churn.trace : undefined]
  return files.filter(file => file !== undefined)
}

/** What the trainers of a simulated run meet with, its files read. @throws InvalidParametersError, MalformedError */
export async function surroundingsOf(
  { delay: text, network, links, churn }: Named,
  signal?: AbortSignal
): Promise<Pick<SimulationInit, 'delay' | 'delayTrace' | 'network' | 'churn'>> {
  const options = { signal }
  const delay = parseDelay(text)
  return {
    delay,
    ...(delay.model === 'trace' ? { delayTrace: await readDelayTrace(delay.file, options) } : {}),
    network: { ...parseNetwork(network), ...(links === undefined ? {} : { links: await readLinks(links, options) }) },
    ...(churn === undefined ? {} : { churn: 'trace' in churn ? await readChurnTrace(churn.trace, options) : churn })
  }
}
