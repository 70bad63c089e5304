import { resolve } from 'node:path'
import type { Command } from 'commander'
import { plain } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { abortable } from '../interrupt.ts'
import { nodeCommand } from '../options.ts'
import { showActor } from './logs.ts'

export function devCommand(context: Context): Command {
  return nodeCommand('dev', 'deploy a module whenever it or one of its imports is saved, and follow the logs of its actors')
    .argument('<module>', 'a TypeScript or JavaScript file that exports actors')
    .action((module, { node }) => abortable(context, signal => develop(context, resolve(context.cwd, module), node, signal)))
}

async function develop(context: Context, path: string, node: string | undefined, interrupt: AbortSignal): Promise<void> {
  const { output, mesh } = context
  const { client } = await context.node(node)
  const { watchModule, RUNTIME_API } = await import('../../actors/deploy/bundle.ts')
  const logFailure = new AbortController()
  const signal = AbortSignal.any([interrupt, logFailure.signal])
  const followed = new Set<string>()
  const since = Date.now()
  const deploy = async (code: Uint8Array): Promise<void> => {
    const deployed = await client.actors.deploy(code, { api: RUNTIME_API, now: true, signal })
    output.record({ type: 'deployed', ...deployed })
    output.line(`deployed: ${deployed.names.map(plain).join(', ')}  version ${deployed.version}`)
    for (const warning of deployed.warnings) output.warn(warning)
    if (followed.size === 0) output.line(`watching for changes; call it: ${mesh} call ${deployed.names[0]}/KEY METHOD 'JSON'`)
    for (const name of deployed.names.filter(name => !followed.has(name))) {
      followed.add(name)
      showActor(context, client, `${name}/`, { live: true, since, signal }).catch(error => logFailure.abort(error))
    }
  }
  // After a mistake, the previous version keeps running and the next save tries again.
  const report = (error: unknown): void => void (signal.aborted || output.error(error))
  await watchModule(path, deploy, report, signal)
  if (!interrupt.aborted) throw logFailure.signal.reason
}
