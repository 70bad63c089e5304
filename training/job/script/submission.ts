// A script is checked by its first trainer, which then goes on. These are the steps before and after that.
import { execFile } from 'node:child_process'
import { mkdir, writeFile } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { promisify } from 'node:util'
import { InvalidParametersError } from '../../../common/index.ts'
import type { Submission } from '../../../jobs/index.ts'
import { CHECK_FINDING } from '../../../jobs/records.ts'
import { ownDataset } from '../../engines/pytorch/own-data.ts'
import { packScript } from '../../engines/pytorch/source.ts'
import type { CheckedScript } from '../../engines/script/description.ts'
import { parseModuleName, runsModule } from '../../names/pytorch.ts'
import { foundSettings } from '../../spec/effective-settings.ts'
import type { ResolvedSpec } from '../../spec/spec.ts'
import type { JobRecord } from '../records.ts'
import { withShortJobDefaults } from '../short-jobs.ts'
import { withScriptLoop } from './spec.ts'

const SYNTAX_CHECK = `
import sys
try:
    compile(open(sys.argv[1], "rb").read(), sys.argv[1], "exec")
except SyntaxError as error:
    print(f"{error.lineno}: {type(error).__name__}: {error.msg}")
`

/**
 * Writes the files that travel with a script into a folder, and returns their names. It checks only the script's syntax.
 *
 * @throws InvalidParametersError, TooLargeError
 */
export async function packUncheckedScript(
  { model, project, share }: ResolvedSpec,
  folder: string,
  { python }: { python: string },
  { signal, startsHere, hasUpload }: Pick<Submission, 'signal' | 'startsHere' | 'hasUpload'> = {}
): Promise<string[]> {
  const hasOriginal = startsHere && !hasUpload
  const files = await packScript(model, project, { shared: share, hasOriginal, describesUnsent: startsHere !== undefined && !hasUpload })
  // A resumed run has its code packed already.
  if (parseModuleName(model) !== undefined && !runsModule(model)) {
    const { stdout } = await promisify(execFile)(python, ['-I', '-S', '-W', 'ignore', '-c', SYNTAX_CHECK, model], { signal })
    if (stdout !== '') throw new InvalidParametersError(`${basename(model)}:${stdout.trim()}`)
  }
  await mkdir(folder, { recursive: true })
  for (const { name, content } of files) await writeFile(join(folder, name), content, { flush: true })
  return files.map(file => file.name)
}

/** Returns a job's specification without the limit of steps that an earlier stage of its script has added. */
export function withGivenSteps({ spec, script }: JobRecord): ResolvedSpec {
  if (script?.isUnchecked) return spec
  const { steps: _, ...rest } = spec
  return script?.givenSteps === undefined ? rest : { ...rest, steps: script.givenSteps }
}

/**
 * Completes a job's record with the JSON of a {@link CheckedScript}.
 *
 * @throws InvalidParametersError if the script's loops do not suit the job
 */
export function withCheckedScript(unchecked: JobRecord, finding: string) {
  const { signature, parameters, summary, warnings, stage }: CheckedScript = JSON.parse(finding)
  const given = withGivenSteps(unchecked)
  const spec = withScriptLoop(given, signature.data, unchecked.plugins?.synchronous)
  const fitted = withShortJobDefaults(spec, signature.data.count)
  const settings = { ...foundSettings(spec), ...(fitted.spec !== spec && { strategyOptions: fitted.spec.strategyOptions }) }
  const record: JobRecord = {
    ...unchecked,
    spec: fitted.spec,
    fingerprint: ownDataset(signature.data).fingerprint,
    script: {
      ...formatsOf(unchecked),
      signature: JSON.stringify(signature),
      ...(stage && { stage }),
      ...(given.steps !== undefined && { givenSteps: given.steps })
    }
  }
  return { record, warnings: [...warnings, ...fitted.warnings], details: { parameters, model: summary, settings } }
}

/** Returns the fields of a script's record that all of its stages have. */
export function formatsOf({ script }: JobRecord): NonNullable<JobRecord['script']> {
  const { format, earlierFormat } = script!
  return { format, ...(earlierFormat !== undefined && { earlierFormat }) }
}

/** Returns the name of the finding that completes a record, or that moves a complete one to its next stage. */
export function nextFinding({ script }: JobRecord): string {
  if (!script?.isUnchecked) return `${CHECK_FINDING}${stageNumber(script) + 1}`
  return script.followsStage ? `${CHECK_FINDING}${stageNumber(script)}` : CHECK_FINDING
}

export const stageNumber = (script: JobRecord['script']) => script?.stage?.number ?? 1
