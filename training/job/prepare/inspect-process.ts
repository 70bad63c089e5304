/** The process that bundles and checks the plug-ins of a job. See `inspectPlugins`. */
import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { connectToParent, ignoreGroupSignals, type Side } from '../../../system/ipc/index.ts'
import { bundleFileName } from '../../names/plugins.ts'
import { bundlesOf, loadPlugins } from '../../plugins/load.ts'
import { traitsOf } from '../../strategies/index.ts'
import { checkStrategy } from '../checks.ts'
import type { Inspection, InspectionProcess, InspectionRequest } from './inspect.ts'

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

ignoreGroupSignals()
connectToParent<Side, InspectionProcess>({ calls: { inspect } })
