import { isMainThread } from 'node:worker_threads'
import { coreModule } from './addon.ts'

/**
 * Gives an environment variable a value, unless it already has a non-empty one. Native libraries and child processes see the value.
 *
 * In a worker thread `process.env` is only a copy, which native libraries never read, so the addon sets the real variable.
 *
 * @returns whether native libraries now see a value. This is false only in a worker thread without the addon.
 */
export function setEnvironmentDefault(name: string, value: string): boolean {
  const preferred = process.env[name] || value
  const actual = isMainThread ? preferred : (coreModule?.setEnvironmentDefault(name, preferred) ?? readRealVariable(name))
  process.env[name] = actual || preferred
  return Boolean(actual)
}

/** A diagnostic report is the only way in which Node.js shows the real environment to a worker thread. */
function readRealVariable(name: string): string | undefined {
  // Without this setting, the report looks up the host name of every open socket.
  const report = process.report as NodeJS.ProcessReport & { excludeNetwork: boolean }
  const { excludeNetwork } = report
  report.excludeNetwork = true
  try {
    return (report.getReport() as { environmentVariables?: Record<string, string> }).environmentVariables?.[name]
  } finally {
    report.excludeNetwork = excludeNetwork
  }
}
