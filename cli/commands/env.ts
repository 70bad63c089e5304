import type { Command } from 'commander'
import type { ActorVariable } from '../../actors/index.ts'
import { InvalidParametersError, NotFoundError } from '../../common/index.ts'
import { plain } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { nodeCommand, text } from '../options.ts'

interface Flags {
  node?: string
  secret?: string[]
  unset?: string[]
}

export function envCommand(context: Context): Command {
  return nodeCommand('env', 'show or change the environment variables and secrets of deployed actors; running actors restart with them')
    .argument('<name>', 'the name of the actors')
    .argument('[assignments...]', 'the variables to set, as VARIABLE=VALUE')
    .list('--secret <variable>', "set a variable to its value in this command's environment, and never show it; may be repeated", text)
    .list('--unset <variable>', 'remove a variable; may be repeated', text)
    .action(async (name: string, assignments: string[], { node, secret = [], unset = [] }: Flags) => {
      const changes: ActorVariable[] = [
        ...unset.map(variable => ({ name, variable, value: null })),
        ...assignments.map(assignment => ({ name, ...parseAssignment(assignment) })),
        ...secret.map(variable => ({ name, variable, value: secretValue(context.env, variable), secret: true }))
      ]
      const { actors } = (await context.node(node)).client
      const variables = async (change?: ActorVariable[]): Promise<ActorVariable[]> =>
        (await actors.policy(change && { env: change })).env?.filter(variable => variable.name === name) ?? []
      const before = await variables()
      const absent = unset.find(variable => !before.some(known => known.variable === variable))
      if (absent !== undefined) throw new NotFoundError(`${name} has no variable ${absent}; run mesh env ${name} to list its variables`)
      const after = changes.length === 0 ? before : await variables(changes)
      for (const { variable, value, secret = false, missing } of after) {
        context.output.record({ type: 'variable', name, variable, value, secret, missing })
        context.output.line(secret ? `${variable} (secret${missing ? ', not set' : ''})` : plain(`${variable}=${value ?? ''}`))
      }
      if (after.length === 0) context.output.line(`${plain(name)} has no variables`)
    })
}

function parseAssignment(assignment: string): { variable: string; value: string } {
  const equals = assignment.indexOf('=')
  if (equals < 1) throw new InvalidParametersError('each variable needs a value, as in REGION=eu; to set a secret, use --secret VARIABLE')
  return { variable: assignment.slice(0, equals), value: assignment.slice(equals + 1) }
}

/** A value on the command line would stay in the shell's history and be visible to other users of the machine. */
function secretValue(env: NodeJS.ProcessEnv, variable: string): string {
  const [name] = variable.split('=')
  const value = name === variable ? env[variable] : undefined
  if (value) return value
  throw new InvalidParametersError(`--secret reads the value from the environment; export ${name} first, and pass --secret ${name}`)
}
