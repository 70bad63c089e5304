// The node that a Python program starts if none runs on its machine. python/gradmesh/_remote/nodes.py is the other side.
import { once } from 'node:events'
import { dirname } from 'node:path'
import { InvalidParametersError } from '../common/index.ts'
import type { Context } from './context.ts'
import { embed } from './control/embedded.ts'
import { interruptible } from './interrupt.ts'

/** Prints the folder of the node's control socket, and runs until standard input closes. */
export async function runPrivateNode(context: Context, python: string): Promise<void> {
  const stopped = Promise.withResolvers<unknown>()
  once(process.stdin.resume(), 'end').then(stopped.resolve, stopped.resolve)
  await interruptible(context, stopped.resolve, async () => {
    const options = { trainers: 'all', allowRequirements: true, python, isForProgram: true } as const
    const { node, control, close } = await embed(context, options, 'the program cannot reach its node')
    try {
      if (control === undefined) throw new InvalidParametersError('set XDG_STATE_HOME to a short path that you can write to')
      context.output.record({ type: 'node', folder: dirname(control.path) })
      await Promise.race([stopped.promise, node.closed])
    } finally {
      await close()
    }
  }).finally(() => process.stdin.destroy())
}
