import { resolve } from 'node:path'
import type { Command } from 'commander'
import { percent, quote } from '../../common/text/index.ts'
import type { BackupCounts, BackupItem } from '../../node/service-types.ts'
import { type BackupSummary, readBackup, writeBackup } from '../backup-file.ts'
import type { Context } from '../context.ts'
import { abortable } from '../interrupt.ts'
import { Omissions } from '../omissions.ts'
import { nodeCommand } from '../options.ts'

const UNCONFIRMED =
  "was made with release 0.3.0, whose backups have no end record: if a proxy cut this one off, part of the mesh is missing from it; compare its counts with the mesh's, or make a new backup"

export function backupCommand(context: Context): Command {
  const { output } = context
  return nodeCommand('backup', "write a running mesh's actors, timers, deployments, policy and job records to a file")
    .argument('<file>', 'the file to create or replace')
    .option('--results', 'also include the files of the jobs that are pinned, or whose models actors have loaded')
    .action(async (file: string, { node, results }: { node?: string; results?: boolean }) => {
      // The mesh of a running `mesh train` is never the one that the user means.
      const { client } = await context.node(node, { embedded: false })
      const path = resolve(context.cwd, file)
      const origin = { time: context.date().getTime(), mesh: (await client.status()).mesh }
      const warnings: string[] = []
      const parts = async function* (signal: AbortSignal): AsyncGenerator<BackupItem> {
        for await (const item of client.backup({ results, signal })) {
          if ('warning' in item) warnings.push(item.warning)
          yield item
        }
      }
      const summary = await abortable(context, signal => writeBackup(path, origin, parts(signal), sofar => output.setLive(contents(sofar))))
      output.endLive()
      for (const warning of warnings) output.warn(warning)
      output.record({ type: 'backup', file: path, ...summary })
      output.line(`wrote ${contents(summary)} to ${file}`)
    })
}

export function restoreCommand(context: Context): Command {
  const { output } = context
  return nodeCommand('restore', 'load a file of mesh backup into a new mesh; it can be repeated after an interruption')
    .argument('<file>', 'the file to read')
    .option('--check', 'only check that the file is whole, and say what it contains; this needs no node')
    .option('--replace', 'overwrite the actors, deployments and settings that the mesh already has, instead of keeping them')
    .action(async (file: string, { node, check, replace }: { node?: string; check?: boolean; replace?: boolean }) => {
      const path = resolve(context.cwd, file)
      // The whole file is checked before anything is written.
      const summary = await readBackup(path)
      if (!summary.confirmed) output.warn(`${file} ${UNCONFIRMED}`)
      if (check) {
        output.record({ type: 'backup', file: path, confirmed: false, ...summary })
        output.line(`${file} is ${summary.confirmed ? 'whole' : 'undamaged'} and contains ${describe(summary)}`)
        return
      }
      const { client } = await context.node(node, { embedded: false })
      const omissions = new Omissions()
      await readBackup(path, async (part, share) => {
        omissions.add(await client.restore(part, { replace }))
        output.setLive(`restored ${percent(share, 0)}`)
      }).catch(error => {
        output.warn('the restore is incomplete; repeat the command to finish it')
        throw error
      })
      output.endLive()
      const warnings = omissions.warnings()
      for (const { name, variable, missing } of (await client.actors.policy()).env ?? []) {
        if (missing)
          warnings.push(`a backup holds no secrets, so ${variable} is not set; run: mesh env ${quote(name)} --secret ${variable}`)
      }
      for (const warning of warnings) output.warn(warning)
      output.record({ type: 'restored', file: path, ...summary, ...omissions.counts })
      output.line(`restored ${describe(summary)}${warnings.length > 0 ? ', except as the warnings say' : ''}`)
      if (omissions.counts.withoutCode > 0) context.exitCode = 1
    })
}

function contents({ actors, deployments, jobs, files }: BackupCounts): string {
  const count = (n: number, noun: string) => `${n} ${noun}${n === 1 ? '' : 's'}`
  return `${count(actors, 'actor')}, ${count(deployments, 'deployment')}, ${count(jobs, 'job')} and ${count(files, 'job file')}`
}

function describe(summary: BackupSummary): string {
  return `${contents(summary)} from ${new Date(summary.time).toISOString()}`
}
