// Runs the code blocks of a page of the manual, in order, in an empty project where `mesh` and `python` work as after `pip install`.
//
// - Each line of an `sh` block is a command. A node keeps running until the end of the test, and listens on the loopback interface only.
// - A block that names a file, as test/docs/markdown.ts describes, is saved under that name, or applied to it if it is a diff.
// - `text` and `json` blocks show output, and are not run.
// - A block that follows a comment `<!-- not tested: REASON -->` is not run.
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs'
import { delimiter, join } from 'node:path'
import type { Test } from 'tap'
import { root } from '../../../scripts/steps.ts'
import { blocksOf, commandsOf, patched } from '../../docs/markdown.ts'
import { Cluster, until } from '../../processes/cluster.ts'

/**
 * Asserts that every command of a page succeeds.
 *
 * @param prepare - puts files into the project's folder before the first block runs
 * @returns the project's folder, the last output of each command by its text, and all outputs in order
 */
export async function runPage(t: Test, path: string, python: string, prepare?: (folder: string) => Promise<unknown>) {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const [folder, bin] = ['project', 'bin'].map(name => join(cluster.folder, name))
  for (const made of [folder, bin]) mkdirSync(made)
  const programs = {
    mesh: `exec '${process.execPath}' '${join(root, 'cli/launcher.mjs')}'`,
    python: `PYTHONPATH='${join(root, 'python')}' exec '${python}'`
  }
  for (const [name, command] of Object.entries(programs)) writeFileSync(join(bin, name), `#!/bin/sh\n${command} "$@"\n`, { mode: 0o755 })
  const installed = { PATH: `${bin}${delimiter}${process.env.PATH}`, GRADMESH_OWN_PYTHON: python }
  await prepare?.(folder)
  const outputs: { command: string; output: string }[] = []

  async function run(command: string): Promise<void> {
    if (command.startsWith('mesh join ')) {
      const args = [...command.split(' ').slice(1), '--listen', '/ip4/127.0.0.1/tcp/0']
      const node = cluster.command(args, installed, ['env', '-C', folder])
      await until('the node to start', () => /trains on/.test(node.output()))
      return
    }
    const env = { ...process.env, ...installed, NO_COLOR: '1', XDG_STATE_HOME: cluster.folder, GRADMESH_INVITE: '' }
    const child = spawn('sh', ['-c', `exec 2>&1; ${command}`], { cwd: folder, env })
    t.teardown(() => child.kill())
    const [chunks, [code]] = await Promise.all([child.stdout.toArray(), once(child, 'close')])
    const output = Buffer.concat(chunks).toString()
    outputs.push({ command, output })
    t.equal(code, 0, command, { output })
  }

  for (const block of blocksOf(path)) {
    const { language, code, file } = block
    if (!block.tested || language === 'text' || language === 'json') continue
    if (file !== undefined) {
      const target = join(folder, file)
      writeFileSync(target, language === 'diff' ? patched(readFileSync(target, 'utf8'), block) : code)
    } else if (language === 'sh') {
      for (const command of commandsOf(block)) await run(command)
    } else {
      t.fail(`${path} has a block of language '${language}' that cannot be run; see the top of pages.ts`, { code })
    }
  }
  return { folder, printed: new Map(outputs.map(({ command, output }) => [command, output])), outputs }
}
