import { resolve } from 'node:path'
import { Command } from 'commander'
import { OutcomeUnknownError } from '../../common/index.ts'
import { quote } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { nodeCommand, subcommand } from '../options.ts'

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
  return new Command('key').description('create and replace shared keys').addCommand(create).addCommand(rotateCommand(context))
}

function rotateCommand(context: Context): Command {
  return nodeCommand('rotate', 'write a new shared key for a running mesh, after which the old one admits no new nodes; all state stays')
    .argument('<file>', 'the file to create, which must not exist')
    .action(async (file: string, { node }: { node?: string }) => {
      const { output, mesh } = context
      const path = resolve(context.cwd, file)
      const { client } = await context.node(node)
      const { writeCertifiedKeyFile } = await import('../../mesh/admission/index.ts')
      const warnings: string[] = []
      await writeCertifiedKeyFile(path, async key => {
        const rotated = await client.rotateKey(key).catch(error => {
          if (error instanceof OutcomeUnknownError) error.message += '; the old key may already be retired, so run the command again'
          throw error
        })
        warnings.push(...rotated.warnings)
        return Buffer.from(rotated.certificate, 'base64')
      })
      output.record({ type: 'key-rotated', path, warnings })
      output.line(`wrote ${path}; the earlier keys admit no new nodes, so replace their files with this one`)
      output.line(`all members and invites stay valid; check them with ${mesh} status and ${mesh} invite list`)
      for (const warning of warnings) output.warn(warning)
    })
}
