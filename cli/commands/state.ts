import { readFile } from 'node:fs/promises'
import { resolve } from 'node:path'
import { Command } from 'commander'
import { encodeEntry } from '../../actors/client.ts'
import type { ActorPage } from '../../actors/index.ts'
import { decodeText, InvalidParametersError, parseJson } from '../../common/index.ts'
import { integer } from '../../common/options/index.ts'
import { counted, plain, quote } from '../../common/text/index.ts'
import { stateFromJson, stateToJson } from '../../web/client/index.ts'
import type { Context } from '../context.ts'
import { readExport, writeExport } from '../export-file.ts'
import { abortable } from '../interrupt.ts'
import { Omissions } from '../omissions.ts'
import { text as anyText, nodeCommand } from '../options.ts'

const PAGE_SIZE = 5000

export function stateCommand(context: Context): Command {
  return new Command('state')
    .description('read, replace, list, export or import the persistent state of actors')
    .addCommand(getCommand(context))
    .addCommand(setCommand(context))
    .addCommand(listCommand(context))
    .addCommand(exportCommand(context))
    .addCommand(importCommand(context))
}

function getCommand(context: Context): Command {
  return nodeCommand('get', "print an actor's stored state as JSON, even if the actor is stuck or its state is invalid")
    .argument('<actor>', "the actor's address, NAME/KEY")
    .action(async (actor: string, { node }: { node?: string }) => {
      const { client } = await context.node(node)
      const { version, state, timers } = await client.actors.getState(actor)
      const json = stateToJson(state)
      context.output.record({ type: 'actor-state', actor, version, state: json, timers })
      if (version === null) context.output.warn(`${actor} has no stored state`)
      context.output.line(JSON.stringify(json))
    })
}

function setCommand(context: Context): Command {
  return nodeCommand('set', "replace an actor's state, after checking the new one against its schema")
    .argument('<actor>', "the actor's address, NAME/KEY")
    .argument('[state]', 'the whole new state as JSON')
    .option('--file <path>', 'read the new state from a JSON file')
    .flag('--state-version <n>', 'schema version of the new state; required if the stored state and the code differ', integer(1, 1e9))
    .action(async (actor: string, text: string | undefined, options: { node?: string; file?: string; stateVersion?: number }) => {
      const state = await readState(context, text, options.file)
      const { client } = await context.node(options.node)
      const { version, unknownFields } = await client.actors.setState(actor, state, { version: options.stateVersion })
      if (unknownFields.length > 0)
        context.output.warn(`the schema of ${actor} does not know these stored fields: ${unknownFields.join(', ')}`)
      context.output.record({ type: 'actor-state-set', actor, version, unknownFields })
      context.output.line(`the state of ${actor} was replaced (version ${version})`)
    })
}

function listCommand(context: Context): Command {
  const { output } = context
  return nodeCommand('list', 'list the addresses of all actors in order, including the passivated ones')
    .argument('[prefix]', 'the beginning of the addresses to list, such as counter/')
    .flag('--limit <n>', 'stop after this many actors', integer(1, 1e9))
    .flag('--after <address>', 'continue after this address', anyText)
    .action(async (prefix: string | undefined, options: { node?: string; limit?: number; after?: string }) => {
      const { client } = await context.node(options.node)
      const { limit = Number.POSITIVE_INFINITY } = options
      let next: string | null = options.after ?? ''
      let count = 0
      while (next !== null && count < limit) {
        const page: ActorPage = await client.actors.list({ prefix, after: next, limit: Math.min(PAGE_SIZE, limit - count) })
        for (const actor of page.actors) output.record({ type: 'stored-actor', ...actor })
        output.lines(page.actors.map(actor => plain(actor.address)))
        count += page.actors.length
        next = page.next
      }
      output.record({ type: 'stored-actors', count, next })
      if (output.json) return
      if (next !== null) output.warn(`there are more actors; continue with --after ${quote(next)}`)
      else if (count === 0) output.warn('no actor was found')
    })
}

function exportCommand(context: Context): Command {
  const { output } = context
  return nodeCommand('export', 'write the state and timers of all actors to a file of JSON lines')
    .argument('<file>', 'the file to create or replace')
    .flag('--prefix <text>', 'export only the addresses that begin with this, such as counter/', anyText)
    .action(async (file: string, { node, prefix }: { node?: string; prefix?: string }) => {
      const { client } = await context.node(node)
      const path = resolve(context.cwd, file)
      const progress = (count: number) => output.setLive(`${count} actors`)
      const actors = await abortable(context, signal => writeExport(path, client.actors.export({ prefix, signal }), progress))
      output.endLive()
      if (actors === 0) output.warn('no actor was found')
      output.record({ type: 'actors-exported', file: path, actors })
      output.line(`exported ${counted(actors, 'actor')} to ${file}`)
    })
}

function importCommand(context: Context): Command {
  const { output } = context
  return nodeCommand('import', 'store the actors of a file that mesh state export has written; it can be repeated')
    .argument('<file>', 'the file to read')
    .option('--replace', 'overwrite the actors that already have another state, instead of keeping it')
    .action(async (file: string, { node, replace }: { node?: string; replace?: boolean }) => {
      const path = resolve(context.cwd, file)
      // The whole file is checked before anything is written.
      let total = 0
      for await (const batch of readExport(path, encodeEntry)) total += batch.length
      const { client } = await context.node(node)
      const omissions = new Omissions()
      const counts = { written: 0, unchanged: 0 }
      for await (const batch of readExport(path)) {
        const result = await client.actors.import(batch, { replace })
        counts.written += result.written
        counts.unchanged += result.unchanged
        omissions.add(result)
        output.setLive(`${counts.written + counts.unchanged} of ${total} actors`)
      }
      output.endLive()
      for (const warning of omissions.warnings()) output.warn(warning)
      output.record({ type: 'actors-imported', file: path, ...counts, ...omissions.counts })
      output.line(`imported ${counts.written} of ${counted(total, 'actor')}; ${counts.unchanged} already had the same state`)
      if (omissions.counts.withoutCode > 0) context.exitCode = 1
    })
}

/** @throws InvalidParametersError */
async function readState({ cwd }: Context, text: string | undefined, file: string | undefined): Promise<unknown> {
  if ((text === undefined) === (file === undefined)) {
    throw new InvalidParametersError(`give the new state either as an argument, such as '{"n":0}', or with --file`)
  }
  let json: unknown
  try {
    json = parseJson(text ?? decodeText(await readFile(resolve(cwd, file as string)), { fatal: true }))
  } catch (error) {
    throw new InvalidParametersError(`${file ?? 'the new state'} cannot be read as JSON: ${(error as Error).message}`)
  }
  return stateFromJson(json)
}
