import { resolve } from 'node:path'
import { Command } from 'commander'
import { quote } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { subcommand } from '../options.ts'

export function keyCommand(context: Context): Command {
  const create = subcommand('new', 'write a new shared key; nodes that start with the same key form one mesh without invites')
    .argument('[file]', 'the file to create, which must not exist', 'mesh.key')
    .action(async file => {
      const path = resolve(context.cwd, file)
      const { writeKeyFile } = await import('../../mesh/admission/index.ts')
      writeKeyFile(path)
      context.output.record({ type: 'key', path })
      context.output.line(`wrote ${path}; copy it securely to each machine and start nodes with: ${context.mesh} join --key ${quote(file)}`)
    })
  return new Command('key').description('create shared keys').addCommand(create)
}
