import { parseDelay, parseNetwork, readChurnTrace, readDelayTrace, readLinks, type SimulationInit } from '../simulator/index.ts'
import type { RunSpec } from './types.ts'

/** The settings that describe the simulated environment, as strings or file names. */
type EnvironmentSpec = Pick<RunSpec, 'delay' | 'network' | 'links' | 'churn'>

/** Returns the files that a run reads in addition to its dataset. */
export function filesOf({ delay, links, churn }: EnvironmentSpec): string[] {
  const spec = parseDelay(delay)
  const files = [spec.model === 'trace' ? spec.file : undefined, links, churn !== undefined && 'trace' in churn ? churn.trace : undefined]
  return files.filter(file => file !== undefined)
}

/** Parses a run's delay model, network and churn, and reads the files that they name. @throws InvalidParametersError, MalformedError */
export async function loadEnvironment(
  { delay: text, network, links, churn }: EnvironmentSpec,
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
