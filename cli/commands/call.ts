import type { Command } from 'commander'
import { DeadlineError, InvalidParametersError, parseJson } from '../../common/index.ts'
import { duration } from '../../common/options/index.ts'
import { quote } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { untilInterrupted } from '../interrupt.ts'
import { flag, nodeCommand } from '../options.ts'

export function callCommand(context: Context): Command {
  return nodeCommand('call', 'call a method of an actor on any node and print the result as JSON')
    .argument('<address>', "the actor's address, NAME/KEY")
    .argument('<method>', 'the name of the method')
    .argument('[argument]', "the method's argument as JSON")
    .addOption(flag('--deadline <time>', 'how long to wait for the result, such as 30s', duration(1, 86_400_000)).default(10_000, '10s'))
    .action(async (address, method, text, { node, deadline }) => {
      const argument = parse(text)
      const { client } = await context.node(node)
      await untilInterrupted(context, async signal => {
        const value = await client.actors.call(address, method, argument, { deadline, signal }).catch(error => {
          if (!(error instanceof DeadlineError)) throw error
          throw new DeadlineError(
            `${error.message}; raise --deadline, or if a handler is stuck, run ${context.mesh} kill ${quote(address)}`
          )
        })
        context.output.record({ type: 'value', address, method, value })
        context.output.line(JSON.stringify(value))
      })
    })
}

/** @throws InvalidParametersError */
function parse(text: string | undefined): unknown {
  if (text === undefined) return undefined
  try {
    return parseJson(text)
  } catch (error) {
    const shown = text.length > 80 ? `${text.slice(0, 80)}…` : text
    throw new InvalidParametersError(`the argument ${shown} is not JSON (${(error as Error).message}): write a string as '"text"'`)
  }
}
