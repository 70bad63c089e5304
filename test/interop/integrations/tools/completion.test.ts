import { execFile } from 'node:child_process'
import { writeFileSync } from 'node:fs'
import { join } from 'node:path'
import { promisify } from 'node:util'
import t from 'tap'
import { TestWorld } from '../../../cli/world.ts'
import { findProgram } from '../../support/programs.ts'

const zsh = findProgram('zsh')
const bash = findProgram('bash')

/** What the user types before pressing Tab, and the command line that results. */
const CASES = [
  ['mesh tra', 'mesh train'],
  ['mesh train --model lenet --global-b', 'mesh train --model lenet --global-batch'],
  ['mesh model con', 'mesh model convert'],
  ['mesh state get --js', 'mesh state get --json'],
  ['mesh completion z', 'mesh completion zsh'],
  ['mesh train --model exam', 'mesh train --model example.onnx'],
  ['mesh ui exam', 'mesh ui example.onnx']
]

/** Starts an interactive shell on a terminal, loads the completions, and types each line followed by Tab and Enter. */
const TYPIST = `
zmodload zsh/zpty
zpty shell "$1"
zpty -w shell "$2"'; mesh() { echo mesh "$@" >> typed; echo "done"-$((1 + 1)); }; echo "done"-$((1 + 1))'
zpty -r shell output '*done-2*'
for line in "\${@:3}"; do
  zpty -w shell "$line"$'\\t'
  zpty -r shell output '*done-2*'
done
zpty -d shell
cat typed`

for (const [title, shell, start, load] of [
  ['bash', 'bash', `${bash.path} --norc -i`, 'source ./_mesh'],
  ['zsh, if the script is sourced', 'zsh', `${zsh.path} -f -i`, 'autoload -Uz compinit; compinit -u -D; source ./_mesh'],
  ['zsh, if the script is in fpath', 'zsh', `${zsh.path} -f -i`, 'fpath=($PWD $fpath); autoload -Uz compinit; compinit -u -D']
]) {
  t.test(`Tab completes commands, flags and files in ${title}`, { skip: zsh.skip || bash.skip }, async t => {
    const world = new TestWorld()
    t.teardown(() => world.close())
    t.equal(await world.mesh('completion', shell), 0)
    writeFileSync(join(world.folder, '_mesh'), world.stdout.text)
    writeFileSync(join(world.folder, 'example.onnx'), '')
    const options = { cwd: world.folder, env: { PATH: process.env['PATH'], HOME: world.folder, TERM: 'vt100' }, timeout: 60_000 }
    const { stdout } = await promisify(execFile)(
      zsh.path,
      ['-fc', TYPIST, 'typist', start, load, ...CASES.map(([typed]) => typed)],
      options
    )
    t.same(
      stdout.trim().split('\n'),
      CASES.map(([, completed]) => completed)
    )
  })
}
