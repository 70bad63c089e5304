import type { Command } from 'commander'
import { InvalidParametersError } from '../../common/index.ts'
import { duration, integer, number, oneOf } from '../../common/options/index.ts'
import { plain, table } from '../../common/text/index.ts'
import { ROLES, type TokenInfo } from '../../node/service-types.ts'
import type { Context } from '../context.ts'
import { flag, nodeCommand, subcommand, text } from '../options.ts'

const DAY_MS = 86_400_000

export function tokenCommand(context: Context): Command {
  const { env, output } = context
  return subcommand(
    'token',
    "manage people's tokens; without a subcommand, print a token that can only call certain actors, signed with GRADMESH_HTTP_TOKEN"
  )
    .list('--actor <name[/key]>', 'permit calls to every actor of this name, or to one; may be repeated', text)
    .list('--method <name>', 'permit only the methods and events that are named; may be repeated (default: all)', text)
    .list('--event <name>', 'like --method, for an event that may be subscribed to; may be repeated', text)
    .addOption(ttlOption(30))
    .flag('--rate <n>', 'the requests per second that each node accepts with it', number({ above: 0 }), 100)
    .flag('--max-body <bytes>', 'the largest request body', integer(1, 8 * 1024 * 1024), 1024 * 1024)
    .hook('preSubcommand', passOptions)
    .addCommand(createCommand(context))
    .addCommand(listCommand(context))
    .addCommand(revokeCommand(context))
    .action(async ({ actor: actors = [], method: methods, event: events, ttl, rate, maxBody }) => {
      const secret = env['GRADMESH_HTTP_TOKEN']
      if (!secret) throw new InvalidParametersError('set GRADMESH_HTTP_TOKEN to the token of the nodes that should accept the new token')
      const { createActorToken } = await import('../../web/actor-tokens.ts')
      const token = createActorToken(secret, { actors, methods, events, ttl, rate, maxBody })
      output.record({ type: 'token', token, actors, methods, events })
      output.line(token)
    })
}

/** Commander gives a flag to the first command that has it, even if it follows a subcommand. @throws InvalidParametersError */
function passOptions(parent: Command, child: Command): void {
  for (const option of parent.options) {
    const key = option.attributeName()
    if (parent.getOptionValueSource(key) !== 'cli') continue
    if (!child.options.some(({ long }) => long === option.long))
      throw new InvalidParametersError(`${option.long} does not apply to mesh token ${child.name()}; remove it`)
    child.setOptionValue(key, parent.getOptionValue(key))
  }
}

function ttlOption(days: number) {
  return flag('--ttl <time>', 'how long the token is valid', duration(1000, 3650 * DAY_MS)).default(days * DAY_MS, `${days}d`)
}

function createCommand(context: Context): Command {
  return nodeCommand('create', "print a new token for a person, which every node's HTTP server accepts (docs/deploy/people.md)")
    .argument('<name>', 'the person, who will own the jobs that are submitted with the token')
    .addOption(flag('--role <role>', 'what the token permits: read, submit or admin', oneOf(...ROLES)).makeOptionMandatory())
    .addOption(ttlOption(365))
    .action(async (name: string, { node, role, ttl }) => {
      const { output } = context
      const { client } = await context.node(node, { embedded: false })
      const { warnings, ...created } = await client.access.createToken({ name, role, ttl })
      output.record({ type: 'token-created', ...created })
      output.line(created.token)
      for (const warning of warnings) output.warn(warning)
    })
}

function listCommand(context: Context): Command {
  return nodeCommand('list', "list the people's tokens that have not expired").action(async ({ node }) => {
    const { output, mesh } = context
    const { client } = await context.node(node, { embedded: false })
    const tokens = await client.access.tokens()
    for (const token of tokens) output.record({ type: 'named-token', ...token })
    const head = ['ID', 'NAME', 'ROLE', 'CREATED', 'BY', 'STATE']
    if (tokens.length === 0) output.line(`no tokens; create one with ${mesh} token create NAME --role submit`)
    else output.lines(table(head, tokens.map(rowOf), { columns: output.columns, fold: ['BY', 'CREATED'] }))
  })
}

function rowOf({ id, name, role, created, createdBy, expires, revoked }: TokenInfo): string[] {
  const day = (time: number) => new Date(time).toISOString().slice(0, 10)
  const state = revoked === undefined ? `valid until ${day(expires)}` : `revoked on ${day(revoked)}`
  return [id, name, role, day(created), createdBy, state].map(plain)
}

function revokeCommand(context: Context): Command {
  return nodeCommand('revoke', "revoke a person's token on all nodes; the person's jobs continue")
    .argument('<token>', "the token's id, or its name if no other valid token has that name")
    .action(async (token: string, { node }) => {
      const { output } = context
      const { client } = await context.node(node, { embedded: false })
      const { warnings, ...revoked } = await client.access.revokeToken(token)
      output.record({ type: 'token-revoked', ...revoked })
      output.line(plain(`revoked the ${revoked.role} token ${revoked.id} of ${revoked.name}`))
      for (const warning of warnings) output.warn(warning)
    })
}
