import t from 'tap'
import { compare, type Entry, type Evidence, ownerStopOf, stopOf, type Tree, verdictOf } from './compare.ts'
import { generateScript } from './script.ts'
import { TRAIT_NAMES } from './traits.ts'

type Files = Record<string, string | Entry | undefined>

const script = { ...generateScript(1, ['tracked']), name: 'own', folder: 'own', isIgnored: true }
const KEPT = 'runs/job-1/replaced-files/own'
const BEFORE = { 'train.py': 'code', 'own/log': 'a\n', 'own/best': 'old', 'own/stale': 'stale' }
const [PLAIN_FOLDER, JOB_FOLDER] = ['own/2030-01-01_10-00-09', 'own/2030-01-01_10-00-00']

function resultsIn(folder: string): Files {
  const saved: Entry = { type: 'path', content: folder }
  return { 'train.py': 'code', 'own/log': 'a\nb\nc\n', 'own/best': 'new', [`${folder}/model`]: '\0\x01', [`${folder}/at.path`]: saved }
}

function treeOf(files: Files): Tree {
  const tree: Tree = new Map()
  for (const [path, content] of Object.entries(files)) {
    if (content === undefined) continue
    for (const { index } of path.matchAll(/\//g)) tree.set(path.slice(0, index), { type: 'folder', content: '' })
    tree.set(path, typeof content === 'string' ? { type: 'file', content } : content)
  }
  return tree
}

function verdictWith(planted: Files, evidence: Partial<Evidence> = {}, judged = { ...script, folder: '../own' }): string {
  const actual = treeOf({ ...resultsIn(JOB_FOLDER), [`${KEPT}/best`]: 'old', [`${KEPT}/stale`]: 'stale', ...planted })
  const trees = { before: treeOf(BEFORE), expected: treeOf(resultsIn(PLAIN_FOLDER)), actual }
  const job = { raised: [], names: ['own', 'neighbor'] }
  return verdictOf(compare(judged, { ...trees, ...job, ...evidence }))
}

t.test("a job is right despite another time in its folder's name, and despite another script's difference", async t => {
  t.equal(verdictWith({}), 'right')
  t.equal(verdictWith({ 'neighbor/extra': '' }), 'right')
})

t.test('each planted difference is found', async t => {
  const planted: Record<string, Files> = {
    'a lost line': { 'own/log': 'a\nc\n' },
    'a repeated line': { 'own/log': 'a\nb\nc\nc\n' },
    'another byte': { [`${JOB_FOLDER}/model`]: '\0\x02' },
    'a missing file': { 'own/best': undefined },
    'a deleted file that remains': { 'own/stale': 'stale' },
    'a link in place of a file': { 'own/best': { type: 'link', content: 'new' } },
    'a path into the private folder': { [`${JOB_FOLDER}/at.path`]: { type: 'path', content: `../.local/${JOB_FOLDER}` } },
    'results in two folders': { [`${JOB_FOLDER}/model`]: undefined, 'own/2030-01-01_10-00-05/model': '\0\x01' },
    'an empty second folder': { 'own/2030-01-01_10-00-05': { type: 'folder', content: '' } },
    "an empty second folder with plain Python's name": { [PLAIN_FOLDER]: { type: 'folder', content: '' } },
    'a file of no script': { '../stray': '' },
    'a replaced file that is not kept': { [`${KEPT}/best`]: 'new' },
    'a deleted file that is not kept': { [`${KEPT}/stale`]: undefined }
  }
  for (const [what, files] of Object.entries(planted)) t.equal(verdictWith(files), 'wrong', what)
})

t.test('a job may stop for a place outside the project only if its error names that', async t => {
  const stopFor = (names: string, folder = '../own') =>
    ownerStopOf(
      { ...script, folder },
      `error: the script has written outside its project on a, in ${names}, and no other trainer can continue those files`
    )?.verdict
  t.same(
    [stopFor('/a, /data/own/3'), stopFor('/data/owner'), stopFor('/a and 2 more files'), stopFor('/data/own', 'own')],
    ['stopped', undefined, undefined, undefined]
  )
})

t.test("a job may stop only for a file that the user has in the script's ignored folder", async t => {
  const stopFor = (path: string, isIgnored = true) =>
    stopOf({ ...script, isIgnored }, treeOf(BEFORE), `error: the script uses a, ${path}, which has not travelled; pass --share own`)
      ?.verdict
  t.same(
    [stopFor('own/log'), stopFor('own/new'), stopFor('train.py'), stopFor('own/log', false)],
    ['stopped', undefined, undefined, undefined]
  )
})

t.test('an exception fails only its own script', async t => {
  t.equal(verdictWith({}, { raised: [{ script: 'own', error: 'EOFError' }] }), 'failed')
  t.equal(verdictWith({}, { raised: [{ script: 'neighbor', error: 'EOFError' }] }), 'right')
})

t.test('seeds have names of their own, reach every trait, and give the same script with their traits forced', async t => {
  const scripts = Array.from({ length: 300 }, (_, seed) => generateScript(seed))
  t.ok(scripts.every(({ name }) => scripts.filter(other => other.name.includes(name)).length === 1))
  t.same([...new Set(scripts.flatMap(({ traits }) => traits))].sort(), TRAIT_NAMES.toSorted())
  for (const script of scripts.slice(0, 5)) t.same(generateScript(script.seed, script.traits), script)
})
