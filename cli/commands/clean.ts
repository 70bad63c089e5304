import { join, relative, resolve } from 'node:path'
import type { Command } from 'commander'
import { bytes, counted, plain, quote, table } from '../../common/text/index.ts'
import { totalBytes } from '../../files/projects/index.ts'
import {
  bytesLinkedElsewhere,
  deleteOnlyCopy,
  findRuns,
  freeCopies,
  type OnlyCopy,
  type RunSurvey,
  surveyRuns
} from '../../library/commands.ts'
import type { Context } from '../context.ts'
import { abortable } from '../interrupt.ts'
import { subcommand } from '../options.ts'

interface CleanFlags {
  delete?: boolean
  all?: boolean
}

const KINDS: Record<OnlyCopy['kind'], string> = {
  checkpoint: 'an earlier checkpoint',
  model: "the run's model",
  replaced: 'a file that the job has replaced'
}

export function cleanCommand(context: Context): Command {
  return subcommand('clean', 'show and free the room that run folders take with second copies, earlier checkpoints and models')
    .argument('[folders...]', 'run folders, or folders that contain some (default: runs)')
    .option('--delete', 'free the copies of files that the project or another run folder has too')
    .option(
      '--all',
      "include what may exist nowhere else: earlier checkpoints, replaced files, and the model beside a script's own results"
    )
    .action(async (folders: string[], flags: CleanFlags) => {
      const runs = await findRuns((folders.length > 0 ? folders : ['runs']).map(folder => resolve(context.cwd, folder)))
      const surveys = await abortable(context, signal => surveyRuns(runs, signal))
      if (flags.delete) await free(context, surveys, flags)
      else show(context, surveys, flags, folders)
    })
}

function show({ output, cwd, mesh }: Context, surveys: RunSurvey[], { all }: CleanFlags, folders: string[]): void {
  for (const survey of surveys) output.record({ type: 'clean', ...withoutVersions(survey), deleted: false })
  const found = surveys.filter(({ copies, onlyHere }) => copies.length + onlyHere.length > 0)
  if (found.length === 0) {
    output.line(`there is nothing to free in ${counted(surveys.length, 'run folder')}`)
    return
  }
  const rows = found.map(({ run, copies, onlyHere }) => [
    plain(relative(cwd, run) || '.'),
    bytes(totalBytes(copies)),
    bytes(totalBytes(onlyHere))
  ])
  output.lines([...table(['RUN', 'COPIES', 'ONLY HERE'], rows, { columns: output.columns }), ''])
  if (all) for (const { run, onlyHere } of found) output.lines(onlyHere.map(part => describe(cwd, run, part)))
  const copied = totalBytes(found.flatMap(({ copies }) => copies))
  const unique = totalBytes(found.flatMap(({ onlyHere }) => onlyHere))
  const same = [mesh, 'clean', ...folders.map(quote)].join(' ')
  if (copied > 0) output.line(`to free ${bytes(copied)} of copies, which loses nothing, run: ${same} --delete`)
  if (unique === 0) return
  const subject = `the ${bytes(unique)} that may exist nowhere else`
  output.line(all ? `to delete ${subject} too, run: ${same} --all --delete` : `to list ${subject}, run: ${same} --all`)
}

async function free({ output, cwd, mesh }: Context, surveys: RunSurvey[], { all }: CleanFlags): Promise<void> {
  const paths = surveys.flatMap(({ run, copies, onlyHere }) => [...copies, ...(all ? onlyHere : [])].map(({ path }) => join(run, path)))
  const linked = await bytesLinkedElsewhere(paths)
  let freed = 0
  for (const survey of surveys) {
    const copies = await freeCopies(survey)
    if (copies.length > 0) output.line(`freed ${bytes(totalBytes(copies))} of copies in ${plain(relative(cwd, survey.run) || '.')}`)
    const onlyHere = all ? survey.onlyHere : []
    for (const part of onlyHere) {
      await deleteOnlyCopy(survey.run, part)
      output.line(`deleted what may exist nowhere else: ${describe(cwd, survey.run, part)}`)
    }
    output.record({ type: 'clean', ...withoutVersions({ run: survey.run, copies, onlyHere }), deleted: true })
    freed += totalBytes([...copies, ...onlyHere])
  }
  output.line(`freed ${bytes(freed)} in ${counted(surveys.length, 'run folder')}`)
  if (linked === 0) return
  output.line(
    `${bytes(linked)} of that stays in use through other hard links, usually a node's; ${mesh} retention lists its jobs, and ${mesh} rm JOB deletes one`
  )
}

function describe(cwd: string, run: string, { path, bytes: size, kind }: OnlyCopy): string {
  return `${plain(relative(cwd, join(run, path)))} (${KINDS[kind]}, ${bytes(size)})`
}

function withoutVersions(survey: RunSurvey): RunSurvey {
  return { ...survey, copies: survey.copies.map(({ delivered: _, ...copy }) => copy) }
}
