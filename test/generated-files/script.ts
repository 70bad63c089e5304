// Composes a script and its part of a project from a seed.
import { join } from 'node:path'
import { createRng, shuffle } from '../../common/index.ts'
import { ACTIONS, type Choose, FINAL, FOLDERS, INODE_ACTIONS, PLACES, type Trait } from './traits.ts'

const USUAL_WORDS = ['out', 'results', 'exp', 'logs', 'version', 'data']
const MODULES =
  `atexit concurrent.futures itertools json logging.handlers mmap multiprocessing os random shutil sqlite3 struct subprocess sys
  tarfile tempfile threading time torch uuid`.split(/\s+/)

export interface Script {
  seed: number
  /** The name of its folder, which is a part of each of its paths. No other seed has it. */
  name: string
  traits: string[]
  /** The real place of that folder, relative to the project. */
  folder: string
  isIgnored: boolean
  /** Whether the project has a link to the folder under the script's name. */
  isLinked: boolean
  /** Its source and the user's earlier files, relative to the project. */
  files: Record<string, string>
}

/** @param forced - names from `TRAIT_NAMES`, which replace the seed's choices of their kind */
export function generateScript(seed: number, forced: string[] = []): Script {
  // Each choice has a generator of its own, so that forcing one leaves the others as they were.
  const rngOf = (label: string) => createRng(`${seed} ${label}`)
  const chooser = (label: string): Choose => {
    const rng = rngOf(label)
    return (...choices) => choices[rng.int(choices.length)]!
  }
  const oneOf = (...names: string[]) => names.find(name => forced.includes(name)) ?? chooser(names[0]!)(...names)

  const letters = String(seed).replace(/\d/g, digit => 'ghjkmnpqrs'[Number(digit)]!)
  const name = `${word(chooser('name'))}_${letters}x`
  const place = oneOf(...Object.keys(PLACES), ...Array(4).fill(['tracked', 'ignored']).flat())
  // A folder that must be new is rare, because it makes a joiner restart all scripts of its job.
  const usual = [...Object.keys(FOLDERS).filter(naming => naming !== 'must-be-new'), 'fixed', 'fixed', 'fixed']
  const naming = oneOf(...Array(5).fill(usual).flat(), 'must-be-new')
  const writers = oneOf('main-only', 'main-only', 'all-trainers')
  const past = oneOf('earlier-files', 'earlier-files', 'fresh')
  const given = [...new Set(forced)].filter(trait => trait in ACTIONS)
  const actions = given.length > 0 ? given : shuffle(Object.keys(ACTIONS), rngOf('actions')).slice(0, chooser('count')(1, 2, 3, 4))
  const inodeAction = oneOf(...Object.keys(INODE_ACTIONS))
  const parts = [
    FOLDERS[naming]!(chooser('out'), word(chooser('word'))),
    ...actions.map(action => ACTIONS[action]!(chooser(action))),
    INODE_ACTIONS[inodeAction]!(chooser('inode')),
    FINAL
  ]

  const { folder: parent, code, isIgnored = false, isLinked = false } = PLACES[place]!
  const folder = join(parent, name)
  const files = { [`script_${name}.py`]: sourceOf(name, code, parts, writers === 'main-only', !folder.startsWith('../')) }
  if (isLinked) files[join(folder, 'about.txt')] = 'the target of a link\n'
  if (past === 'earlier-files')
    for (const [path, text] of parts.flatMap(part => Object.entries(part.earlier ?? {}))) files[join(folder, path)] = text
  return { seed, name, traits: [place, naming, writers, past, ...actions, inodeAction], folder, isIgnored, isLinked, files }
}

function word(choose: Choose): string {
  const invented = Array.from({ length: 3 }, () => choose(...'bdklmnrstv') + choose(...'aeiou')).join('')
  return choose(invented, invented, choose(...USUAL_WORDS))
}

function sourceOf(name: string, base: string, parts: Trait[], isMainOnly: boolean, isInProject: boolean): string {
  const indent = (code: string) => code.replace(/^/gm, '    ')
  const codeOf = (hook: Exclude<keyof Trait, 'earlier'>) => parts.flatMap(part => part[hook] || []).join('\n') || 'pass'
  const guarded = (code: string) => (isMainOnly ? `if job.is_main:\n${indent(code)}` : code)
  const body = `NAME = "${name}"
RUN = int(sys.argv[1])
IS_IN_PROJECT = ${isInProject ? 'True' : 'False'}
ARGUMENT = dict(argument.split("=") for argument in sys.argv[2:])[NAME]
base = ${base}
base.mkdir(parents=True, exist_ok=True)
${codeOf('top')}

def step(job):
${indent(guarded(codeOf('step')))}

def together(job):
${indent(codeOf('together'))}

def epoch(job, number):
${indent(guarded(codeOf('epoch')))}

def end(job):
${indent(codeOf('end'))}
`
  return `import ${MODULES.filter(module => body.includes(`${module.split('.')[0]}.`)).join(', ')}\nfrom pathlib import Path\n\n${body}`
}
