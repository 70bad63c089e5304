// Runs the code blocks of a page of the manual, in order, in an empty project that can import this package.
//
// - Each line of an `sh` block is a command. A node keeps running until the end of the test, and listens on the loopback interface only.
// - A block that names a file, as test/docs/markdown.ts describes, is saved under that name.
// - Any other `js` or `ts` block is a program.
// - `text` and `json` blocks show output, and are not run.
// - A block that follows a comment `<!-- not tested: REASON -->` is not run.
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { mkdirSync, writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { pathToFileURL } from 'node:url'
import type { Test } from 'tap'
import { packageEntries } from '../../scripts/entries.ts'
import { root } from '../../scripts/steps.ts'
import { blocksOf, commandsOf } from '../docs/markdown.ts'
import { Cluster, until } from '../processes/cluster.ts'

interface PageOptions {
  /** Returns what to run in place of a command or program, or undefined to leave it out. */
  rewrite?: (code: string) => string | undefined
  /** Puts files into the project's folder before the first block runs. */
  prepare?: (folder: string) => Promise<void>
}

/**
 * Asserts that every command and program of a page succeeds.
 *
 * @returns the project's folder, and the output of each command or program by its text on the page
 */
export async function runPage(
  t: Test,
  path: string,
  { rewrite = code => code, prepare }: PageOptions = {}
): Promise<{ folder: string; printed: Map<string, string> }> {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const { folder } = cluster
  linkPackage(folder)
  await prepare?.(folder)
  const printed = new Map<string, string>()

  async function run(written: string, command: string): Promise<void> {
    const child = spawn(
      'sh',
      ['-c', `exec 2>&1; ${command.replace(/\bnpx mesh /g, '"$0" "$1" ')}`, process.execPath, join(root, 'cli/launcher.mjs')],
      {
        cwd: folder,
        env: { ...process.env, NO_COLOR: '1', XDG_STATE_HOME: folder, GRADMESH_INVITE: '' }
      }
    )
    t.teardown(() => child.kill())
    const [chunks, [code]] = await Promise.all([child.stdout.toArray(), once(child, 'close')])
    const output = Buffer.concat(chunks).toString()
    printed.set(written, output)
    t.equal(code, 0, written.split('\n')[0], { output })
  }

  async function runCommand(written: string): Promise<void> {
    const command = rewrite(written)
    if (command === undefined) return
    if (!command.startsWith('npx mesh join ')) return await run(written, command)
    for (const line of command.split('\n')) {
      const node = cluster.command([...line.split(' ').slice(2), '--listen', '/ip4/127.0.0.1/tcp/0'], {}, ['env', '-C', folder])
      await until('the node to start', () => /trains on/.test(node.output()))
    }
  }

  for (const block of blocksOf(path)) {
    const { language, code, file } = block
    if (!block.tested || language === 'text' || language === 'json') continue
    if (file !== undefined) {
      writeFileSync(join(folder, file), code)
    } else if (language === 'sh') {
      for (const command of commandsOf(block)) await runCommand(command)
    } else if (language === 'js' || language === 'ts') {
      const program = rewrite(code)
      if (program === undefined) continue
      writeFileSync(join(folder, `program.m${language}`), program)
      await run(code, `"$0" program.m${language}`)
    } else {
      t.fail(`${path} has a block of language '${language}' that cannot be run; see the top of pages.ts`, { code })
    }
  }
  return { folder, printed }
}

/** Makes `import 'gradmesh'` in a folder load the sources of this clone. */
function linkPackage(folder: string): void {
  const installed = join(folder, 'node_modules', 'gradmesh')
  mkdirSync(installed, { recursive: true })
  const exports: Record<string, string> = {}
  for (const [i, { subpath, source }] of packageEntries().entries()) {
    exports[subpath] = `./${i}.mjs`
    writeFileSync(join(installed, exports[subpath]), `export * from '${pathToFileURL(source)}'\n`)
  }
  writeFileSync(join(installed, 'package.json'), JSON.stringify({ name: 'gradmesh', exports }))
}
