import { resolve } from 'node:path'
import type { Command } from 'commander'
import type { ActorService, Deployed } from '../../actors/index.ts'
import { parseWorkerKey } from '../../actors/map/keys.ts'
import { InvalidParametersError } from '../../common/index.ts'
import { plain, quote } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { untilInterrupted } from '../interrupt.ts'
import { atNode, nodeCommand } from '../options.ts'
import { defaultPython } from '../python.ts'
import { bundlePython } from '../python-bundle.ts'

interface DeployFlags {
  node?: string
  name?: string
  python?: string
  rollback?: string
  to?: string
  now: boolean
}

export function deployCommand(context: Context): Command {
  return nodeCommand('deploy', 'deploy the actors that a module exports to the mesh, or roll back to an earlier version')
    .argument('[module]', 'a TypeScript, JavaScript or Python file, which is bundled with its imports')
    .option('--python <path>', "the interpreter that loads a Python file (default: that of this command's environment, or python3)")
    .option('--name <name>', "deploy the module's only actor under this name instead of its own")
    .option('--now', 'stop actors that run another version between two calls, instead of waiting until they are idle', false)
    .option('--rollback <name>', 'roll this deployment back to its previous version')
    .option('--to <version>', 'with --rollback: the version to roll back to, or its last characters')
    .action((module, flags) => deploy(context, module, flags))
}

async function deploy(context: Context, module: string | undefined, flags: DeployFlags): Promise<void> {
  const { node, name, rollback, to, now, python } = flags
  if ((module === undefined) === (rollback === undefined)) {
    throw new InvalidParametersError('give a module to deploy, or --rollback with a name; see mesh deploy --help')
  }
  if (to !== undefined && rollback === undefined) throw new InvalidParametersError('--to requires --rollback NAME')
  const isPython = module?.endsWith('.py') === true
  if (python !== undefined && !isPython) throw new InvalidParametersError('--python applies only to a Python file')
  const { client } = await context.node(node)
  if (rollback !== undefined) {
    const deployed = await client.actors.rollBack(rollback, { to, now })
    report(context, 'rolled back', deployed)
    // Without --to, repeating the command would roll back a second time.
    const command = `${context.mesh} deploy --rollback ${quote(rollback)} --to ${deployed.version} --now${atNode(node)}`
    if (!now) await reportOutdatedActors(context, client.actors, rollback, `to switch now, run: ${command}`)
    return
  }
  await untilInterrupted(context, async signal => {
    // The bundler starts a process of its own, so only this command loads it.
    const { bundleModule, RUNTIME_API } = await import('../../actors/deploy/bundle.ts')
    const path = resolve(context.cwd, module as string)
    const code = await (isPython ? bundlePython(python ?? defaultPython(context), path, context, signal) : bundleModule(path, { signal }))
    const deployed = await client.actors.deploy(code, { name, api: RUNTIME_API, now, signal })
    report(context, 'deployed', deployed)
    if (!now)
      for (const deployedName of deployed.names)
        await reportOutdatedActors(context, client.actors, deployedName, 'add --now to switch between two calls')
  })
}

function report({ output, mesh }: Context, done: string, deployed: Deployed): void {
  const { names, version, holders, known, members, warnings } = deployed
  output.record({ type: 'deployed', ...deployed })
  for (const name of names) output.line(`${done}: ${plain(name)}  version ${version}`)
  output.line(`stored on ${holders.length} ${holders.length === 1 ? 'node' : 'nodes'}, known to ${known} of ${members}`)
  output.line(`call it: ${mesh} call ${names[0]}/KEY METHOD 'JSON'`)
  for (const warning of warnings) output.warn(warning)
}

/** Prints how many actors still run another version, which a user who deploys a fix may not expect. */
async function reportOutdatedActors({ output }: Context, actors: ActorService, name: string, advice: string): Promise<void> {
  const current = (await actors.deployments()).find(d => d.name === name)?.current
  // A new map does not use the workers of another version.
  const isCalled = (address: string) => address.startsWith(`${name}/`) && parseWorkerKey(address.slice(name.length + 1)) === undefined
  const older = (await actors.actors()).filter(({ address, version }) => isCalled(address) && version !== current).length
  if (older > 0) output.line(`${older} active ${older === 1 ? 'actor stays' : 'actors stay'} at another version until idle; ${advice}`)
}
