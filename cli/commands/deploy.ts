import { resolve } from 'node:path'
import type { Command } from 'commander'
import type { ActorService, Deployed } from '../../actors/runtime/index.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { plain } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { interruptible } from '../interrupt.ts'
import { nodeCommand } from '../options.ts'

interface DeployFlags {
  node?: string
  name?: string
  rollback?: string
  to?: string
  now: boolean
}

export function deployCommand(context: Context): Command {
  return nodeCommand('deploy', 'bring the actors that a module exports to every node of the mesh, or go back to an earlier version')
    .argument('[module]', 'a TypeScript or JavaScript file; what it imports goes with it')
    .option('--name <name>', 'name for the only actor of the module, in the place of its own')
    .option('--now', 'let running actors of other versions end between two calls; else they stay as they are until they are idle', false)
    .option('--rollback <name>', 'make the version before the current one the current one again')
    .option('--to <version>', 'with --rollback: that version, or its last characters')
    .action((module, flags) => deploy(context, module, flags))
}

async function deploy(context: Context, module: string | undefined, { node, name, rollback, to, now }: DeployFlags): Promise<void> {
  if ((module === undefined) === (rollback === undefined)) {
    throw new InvalidParametersError('give a module to deploy, or --rollback with a name; see mesh deploy --help')
  }
  if (to !== undefined && rollback === undefined) throw new InvalidParametersError('--to says where --rollback goes back to')
  const { client } = await context.node(node)
  if (module === undefined) {
    report(context, 'rolled back', await client.actors.rollBack(rollback as string, { to, now }))
    if (!now) await tellOlder(context, client.actors, rollback as string)
    return
  }
  await interruptible(
    context,
    abort => abort(),
    async signal => {
      // The bundler comes with its own program: only this command starts it.
      const { bundleModule, RUNTIME_API } = await import('../../actors/runtime/deploy/bundle.ts')
      const code = await bundleModule(resolve(context.cwd, module), { signal })
      const deployed = await client.actors.deploy(code, { name, api: RUNTIME_API, now, signal })
      report(context, 'deployed', deployed)
      if (!now) for (const deployedName of deployed.names) await tellOlder(context, client.actors, deployedName)
    }
  )
}

function report({ output, mesh }: Context, done: string, deployed: Deployed): void {
  const { names, version, holders, known, members, warnings } = deployed
  output.record({ type: 'deployed', ...deployed })
  for (const name of names) output.line(`${done}: ${plain(name)}  version ${version}`)
  output.line(`kept by ${holders.length} ${holders.length === 1 ? 'node' : 'nodes'}, known to ${known} of ${members}`)
  output.line(`call it: ${mesh} call ${names[0]}/KEY METHOD 'JSON'`)
  for (const warning of warnings) output.warn(warning)
}

/** Says how many actors go on as they are: whoever deploys a fix may not expect that. */
async function tellOlder({ output }: Context, actors: ActorService, name: string): Promise<void> {
  const current = (await actors.deployments()).find(d => d.name === name)?.current
  const older = (await actors.actors()).filter(a => a.address.startsWith(`${name}/`) && a.version !== current).length
  if (older > 0)
    output.line(
      `${older} active ${older === 1 ? 'actor stays' : 'actors stay'} at another version until idle; --now ends them between two calls`
    )
}
