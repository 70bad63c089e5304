// runs long
// A script does the same random things in a plain folder and in a job that moves between nodes. All copies must equal the plain folder.
import fs from 'node:fs'
import { dirname, join } from 'node:path'
import t from 'tap'
import { createRng, type Rng } from '../../../common/index.ts'
import { Journal } from '../../../files/projects/index.ts'
import { MIN_OBJECT_BYTES } from '../../../files/snapshots/objects.ts'
import { testSeed } from '../../seed.ts'
import { submitAgain, write } from '../job.ts'

const JOBS = Number(process.env['JOBS'] ?? 10)
const ROUNDS = 10
const PATHS = ['a', 'b', 'c', 'd', 'd/a', 'd/b', 'e', 'e/a', 'e/f/a']
/** The files of a checkout or an archive often have one time. */
const FIXED_TIME = 1e9

function treeOf(root: string, folder = ''): Record<string, string> {
  const tree = {}
  for (const entry of fs.readdirSync(join(root, folder), { withFileTypes: true })) {
    const [path, file] = [join(folder, entry.name), join(root, folder, entry.name)]
    if (entry.name === '.gradmesh') continue
    if (entry.isDirectory()) Object.assign(tree, { [path]: 'a folder' }, treeOf(root, path))
    else if (entry.isSymbolicLink()) tree[path] = `a link to ${fs.readlinkSync(file)}`
    else tree[path] = fs.readFileSync(file, 'latin1').replace(/\.+/g, dots => `<${dots.length}>`)
  }
  return tree
}

function withModes(root: string): Record<string, string> {
  const modeOf = (path: string) => (fs.lstatSync(join(root, path)).mode & 0o777).toString(8)
  return Object.fromEntries(Object.entries(treeOf(root)).map(([path, content]) => [path, `${modeOf(path)} ${content}`]))
}

/** Returns an operation, which tells `note` what the audit hook would. */
function operation(rng: Rng) {
  const [path, other] = [PATHS[rng.int(PATHS.length)], PATHS[rng.int(PATHS.length)]]
  const word = `${1000 + rng.int(9000)}\n`
  // Long texts differ only where a quick digest does not look.
  const long = (start: string, bytes: number) => `${start}${'.'.repeat(30_000)}${word}${'.'.repeat(bytes)}\n`
  const size = rng.int(24)
  const text = size === 0 ? long('\0', MIN_OBJECT_BYTES) : size < 6 ? long('', 600_000) : word
  const kinds = ['write', 'copy', 'copy', 'append', 'append', 'append', 'append', 'a+', 'remove', 'rename', 'link', 'folder', 'chmod']
  const kind = kinds[rng.int(kinds.length)]
  const mode = [0o700, 0o750, 0o777][rng.int(3)]
  const isSeen = rng.int(5) > 0
  const run = (root: string, journal?: Journal) => {
    const file = join(root, path)
    const note = isSeen && journal ? journal.add : () => {}
    const statusOf = (file: string) => fs.lstatSync(file, { throwIfNoEntry: false })
    const remove = (file: string) => {
      if (statusOf(file) === undefined) return
      note('rewritten', file)
      fs.rmSync(file, { recursive: true })
    }
    const makeFolder = (folder: string) => {
      if (folder !== root) makeFolder(dirname(folder))
      if (statusOf(folder)?.isDirectory()) return
      remove(folder)
      fs.mkdirSync(folder)
    }
    makeFolder(dirname(file))
    if (kind === 'folder') return makeFolder(file)
    if (kind === 'chmod') return statusOf(file)?.isSymbolicLink() === false ? fs.chmodSync(file, mode) : undefined
    if (kind === 'rename') {
      if (statusOf(file) === undefined || path.startsWith(other) || other.startsWith(path)) return
      makeFolder(dirname(join(root, other)))
      remove(join(root, other))
      for (const name of [path, other]) note('rewritten', join(root, name))
      return fs.renameSync(file, join(root, other))
    }
    if (kind === 'remove' || kind === 'link' || !statusOf(file)?.isFile()) remove(file)
    if (kind === 'remove') return
    if (kind === 'link') return fs.symlinkSync(word.trim(), file)
    note(kind.startsWith('a') ? 'appended' : 'rewritten', file, statusOf(file)?.size ?? 0)
    fs.writeFileSync(file, kind === 'a+' ? text + text : text, { flag: kind === 'append' ? 'a' : 'w' })
    if (kind === 'copy') fs.utimesSync(file, FIXED_TIME, FIXED_TIME)
  }
  return { run, name: `${isSeen ? '' : 'unseen '}${kind} ${path} ${kind === 'rename' ? other : word.trim()}` }
}

const first = testSeed()
for (let seed = first; seed < first + JOBS; seed++) {
  t.test(`a job leaves the files of a plain folder (SEED=${seed})`, async t => {
    const rng = createRng(seed)
    const root = t.testdir()
    const plain = join(root, 'plain')
    for (const folder of [plain, join(root, 'project')]) {
      for (const [i, path] of ['a', 'b', 'd/a', 'e/a'].entries()) {
        write(folder, path, `old${i}\n`)
        fs.utimesSync(join(folder, path), FIXED_TIME, FIXED_TIME)
      }
    }
    const submitted = treeOf(plain)
    const { project, out, node, fetch, lines, tick } = await submitAgain(root, 'job')
    const nodes = [await node('home', { hasOriginal: true }), await node('away')]
    let [main] = nodes
    const history: string[] = []
    const isPlain = (folder: string, what: string) =>
      t.strictSame(withModes(folder), withModes(plain), what, { history: history.join('; ') })
    const work = async ({ counts }) => {
      await tick()
      for (let left = 1 + rng.int(3); left > 0; left--) {
        const { run, name } = operation(rng)
        history.push(name)
        run(main.cwd, new Journal(main.journal))
        if (counts) run(plain)
      }
    }
    for (let round = 0; round < ROUNDS; round++) {
      await work({ counts: true })
      const difference = await main.working.take()
      await main.working.replicate()
      const event = ['restart', 'follow', 'await', 'join', 'deliver', 'deliver', 'nothing'][rng.int(7)]
      history.push(`SAVE, ${event}`)
      if (event === 'restart') {
        await work({ counts: false })
        history.push('RESTORE')
        await main.working.update(undefined, { changes: 'discard' })
      } else if (event === 'deliver') {
        await fetch({ hasEnded: false })
        if (!isPlain(project, 'the project during the job')) return
      } else if (event !== 'nothing') {
        if (event === 'join') nodes.push(await node(`joiner-${round}`))
        main = event === 'join' ? nodes.at(-1)! : nodes[rng.int(nodes.length)]
        history.push(`node ${nodes.indexOf(main)}`)
        if (event === 'await' && difference?.after === main.working.snapshot.id) await main.working.expect(difference)
        await main.working.update()
        if (event === 'join') await main.working.update(main.working.snapshot.id, { changes: 'ignore' })
      }
      if (!isPlain(main.cwd, `the script's folder after '${event}'`)) return
    }
    await fetch()
    isPlain(project, 'the project')
    const kept = Object.values({ ...treeOf(project), ...treeOf(out) })
    const lost = Object.values(submitted).filter(text => text !== 'a folder' && !kept.some(other => other.startsWith(text)))
    t.same([lost, lines.filter(line => /did not go|was lost/.test(line))], [[], []], 'nothing is lost', { history: history.join('; ') })
  })
}
