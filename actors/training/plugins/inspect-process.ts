/** The process that bundles and checks the plug-ins of a job. See `inspectPlugins`. */
import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { toWireError } from '../../../common/index.ts'
import { checkStrategy } from '../job/submission.ts'
import { traitsOf } from '../strategies/index.ts'
import type { Inspection, InspectionReply, InspectionRequest } from './inspect.ts'
import { bundlesOf, loadPlugins } from './load.ts'
import { bundleFileName } from './references.ts'

function inspect({ spec, folder }: InspectionRequest): Inspection {
  loadPlugins(spec)
  checkStrategy(spec)
  mkdirSync(folder, { recursive: true })
  const names = bundlesOf(spec).map(({ kind, reference, code }) => {
    const name = bundleFileName(reference, kind)
    writeFileSync(join(folder, name), code, { flush: true })
    return name
  })
  return { names, strategy: traitsOf(spec) }
}

function replyTo(request: InspectionRequest): InspectionReply {
  try {
    return inspect(request)
  } catch (error) {
    return { error: toWireError(error) }
  }
}

process.on('disconnect', () => process.kill(process.pid, 'SIGKILL'))
// A terminal sends these signals to the whole process group. The parent decides what they mean.
for (const signal of ['SIGINT', 'SIGHUP', 'SIGTERM'] as const) process.on(signal, () => {})
process.once('message', (request: InspectionRequest) => process.send!(replyTo(request)))
