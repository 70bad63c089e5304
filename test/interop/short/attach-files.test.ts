import { cpSync, existsSync, globSync, mkdirSync, readFileSync, rmSync, statSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { HOME, networkUnavailable } from '../../hosts/index.ts'
import { Cluster, ended } from '../../processes/cluster.ts'
import { runAlone, script } from '../fixtures/attach/helpers.ts'
import { findPython } from '../support/programs.ts'
import { PAUSE_FILE, remoteUser } from '../support/remote-user.ts'

const { path: python, skip } = findPython('torch')
const onHosts = { skip: skip || networkUnavailable() }
t.setTimeout(900_000)

/** Returns a folder's texts, and the names of its other files and its folders. */
function contentOf(folder: string): Record<string, string> {
  const names = globSync('**', { cwd: folder }).filter(name => !/^(runs|train\.py$)/.test(name))
  const textOf = (path: string) => (statSync(path).isDirectory() || path.endsWith('.pt') ? '' : readFileSync(path, 'utf8'))
  return Object.fromEntries(names.map(name => [name, textOf(join(folder, name))]))
}

function newProject(folder: string): string {
  mkdirSync(folder)
  cpSync(script('writes_files.py'), join(folder, 'train.py'))
  return folder
}

/** Returns what the script leaves under plain Python, in the project and in `job.output_dir`. */
async function reference(folder: string) {
  await runAlone(python, newProject(folder), ['train.py'])
  const output = contentOf(join(folder, 'output'))
  rmSync(join(folder, 'output'), { recursive: true })
  return { project: contentOf(folder), output }
}

t.test('without a node, a script that is resumed and then fails leaves its model and the files of plain Python', { skip }, async t => {
  const cluster = await Cluster.create(t, { fullSpeed: true })
  const project = newProject(join(cluster.folder, 'project'))
  const train = async (...args: string[]) => {
    const { child, output } = cluster.command(['train', '--embedded', '--python', python, ...args], {}, ['env', '-C', project])
    await ended(child)
    return { code: child.exitCode, output: output() }
  }
  const first = await train('train.py', '--trainers', '1', '--out', 'runs/a', '--', '--epochs', '2')
  t.match(first, { code: 0, output: /the script wrote best model \(é\).pt, history.txt, .* in the project/ })
  const finished = contentOf(project)
  // The script clears its folder at the top, and no epoch is left to fill it.
  t.match(await train('train.py', '--resume', 'runs/a', '--trainers', '1', '--', '--epochs', '2'), { code: 0 })
  t.same(contentOf(project), finished)
  for (const name of ['out', 'best model (é).pt', 'runs/a/model.safetensors']) rmSync(join(project, name), { recursive: true })

  const second = await train('train.py', '--resume', 'runs/a', '--trainers', '1', '--', '--epochs', '4', '--fail')
  t.match(second, { code: 1, output: /its model is .*model.safetensors.*a fault after the last epoch/s })
  t.notMatch(second.output, 'warning: ')
  t.ok(existsSync(join(project, 'runs/a/model.safetensors')))
  t.same({ project: contentOf(project), output: contentOf(join(project, 'runs/a/output')) }, await reference(join(cluster.folder, 'alone')))
})

t.test("a script's files survive the main trainer's node, and return to a user with a token", onHosts, async t => {
  const files = { 'train.py': script('writes_files.py') }
  const { laptop, project, start, resume } = await remoteUser(t, { python, files })
  laptop.write({ 'project/scores.txt': 'of an earlier run' })
  const job = await start('train', 'train.py', '--out', 'runs/a', '--', `--output_dir=${HOME}/project/out`, '--pause-while', PAUSE_FILE)
  const main = await job.hostThatPrinted(/the main trainer pauses/)
  main.powerOff()
  laptop.write({ 'project/unclosed.txt': "the user's own" })
  resume()
  const expected = await reference(join(t.testdir(), 'alone'))
  const { code, text } = await job.ended
  t.equal(code, 0, text)
  t.same(contentOf(project), { ...expected.project, 'unclosed.txt': "the user's own" })
  t.match(text, /unclosed.txt did not go into .*, because what is there has changed meanwhile/)
  t.same(contentOf(join(project, 'runs/a/project-files')), expected.project)
  t.same(contentOf(join(project, 'runs/a/output')), expected.output)
})
