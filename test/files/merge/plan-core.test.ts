import t from 'tap'
import { createRng } from '../../../common/index.ts'
import { plan } from '../../../files/merge/plan-core.ts'
import { testSeed } from '../../seed.ts'

const seed = testSeed()
const PATHS = ['a', 'b', 'a/a', 'a/b', 'a/a/a']
const parentOf = (path: string) => path.slice(0, -2)

/** A folder maps paths to contents. All files have one size, and many have one time. */
function changed(folder, rng, count: number) {
  const next = new Map(folder)
  for (let i = 0; i < count; i++) {
    const path = PATHS[rng.int(PATHS.length)]
    if (parentOf(path) !== '' && next.get(parentOf(path))?.type !== 'folder') continue
    for (const other of next.keys()) if (other.startsWith(path)) next.delete(other)
    const type = ['file', 'folder', undefined][rng.int(3)]
    if (type) next.set(path, { path, type, bytes: 1, modified: rng.int(2), ...(type === 'file' && { digest: String(rng.float()) }) })
  }
  return next
}

const childrenOf = (folder, path) => [...folder.keys()].filter(other => parentOf(other) === path).map(other => other.at(-1))
const contentOf = folder => PATHS.map(path => folder.get(path)?.digest ?? folder.get(path)?.type).join()

/** Carries out a plan with the checks of a file system. */
function merged(agreed, job, folder, winner, isOfJob = true) {
  const base = new Map(Array.from(agreed, ([path, entry]) => [path, { local: entry, version: isOfJob ? entry : undefined }]))
  const local = new Map(Array.from(folder, ([path, entry]) => [path, { ...entry, children: childrenOf(folder, path) }]))
  const [result, backups] = [new Map(folder), []]
  for (const { type, path, backsUp } of plan(base, new Map(PATHS.map(path => [path, job.get(path)])), local, winner)) {
    if (backsUp) backups.push(result.get(path))
    if (type === 'remove' && childrenOf(result, path).length > 0) throw new Error(`${path} is not empty`)
    if (type === 'remove') result.delete(path)
    if (type !== 'replace') continue
    if (result.has(path) && result.get(path).type !== job.get(path).type) throw new Error(`${path} is in the way`)
    for (let parent = parentOf(path); parent !== ''; parent = parentOf(parent))
      if (result.get(parent)?.type === 'file') throw new Error(`${parent} is no folder`)
    result.set(path, job.get(path))
  }
  return { result, backups }
}

t.test(`a plan makes a folder the job's, and destroys only what its winner allows (SEED=${seed})`, async t => {
  const rng = createRng(seed)
  const wrong = new Set()
  for (let i = 0; i < 3000; i++) {
    const agreed = changed(new Map(), rng, 8)
    const [job, local] = [changed(agreed, rng, 3), changed(agreed, rng, 3)]
    const files = [...local.values()].filter(({ type }) => type === 'file')
    for (const winner of ['job', 'newer', 'local', 'user']) {
      if (contentOf(merged(agreed, job, agreed, winner).result) !== contentOf(job)) wrong.add(`${winner}: an unchanged folder differs`)
      const { result } = merged(agreed, job, local, winner)
      if (winner === 'job' && contentOf(result) !== contentOf(job)) wrong.add('a local change has won')
      const isOlder = ({ path, modified }) => winner === 'newer' && modified < job.get(path)?.modified
      const edits = files.filter(file => file !== agreed.get(file.path) && !isOlder(file))
      if (winner !== 'job' && edits.some(file => result.get(file.path) !== file)) wrong.add(`${winner}: an edit is lost`)
    }
    const { result, backups } = merged(agreed, job, local, 'user', false)
    if (files.some(file => result.get(file.path) !== file && !backups.includes(file))) wrong.add("a user's file has no backup")
  }
  t.same([...wrong], [])
})
