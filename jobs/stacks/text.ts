// Turns the text of Python's faulthandler into stacks, and those into messages.
import type { Stack } from '../types.ts'

export const MAX_FRAMES = 24
const MAX_NAMED = 4
const FRAME = /^ +File "(.*)", line (\S+) in (.*)$/gm
/** Matches the folder of a library, which differs between machines. */
const LIBRARY = /^.*\/(?:(?:site|dist)-packages|lib(?:64)?\/python[\d.]+t?|python(?=\/gradmesh))\//
/** Matches the root of a private folder, at a place of its project or in a job's folder. */
const PRIVATE_FOLDER = /^.*\/(?:projects\/[\da-f]{10}-\d+|\.work[^/]*)\/root(?=\/)/
const NO_ANSWER = 'a state in which it does not answer, such as a read from a stale mount'

/** Returns the stacks of a process's main thread, which faulthandler lists last, and of the other threads that run the user's code. */
export function stacksIn(dump: string, slot: string): Stack[] {
  const threads = dump.split(/^(?:Current thread|Thread) 0x.*$/m).slice(1)
  if (threads.length === 0) return [{ of: [`a process of ${slot}`], frames: [NO_ANSWER] }]
  return threads.toReversed().flatMap((text, index) => {
    const all = Array.from(unescaped(text).matchAll(FRAME), ([, file = '', line, name]) => ({ file, line, name }))
    if (index > 0 && all.every(({ file }) => LIBRARY.test(file) || file.startsWith('<'))) return []
    // A forked process still has the frames of its parent.
    const forkedAt = all.findIndex(({ file }) => file.endsWith('/multiprocessing/process.py'))
    const own = (forkedAt < 0 ? all : all.slice(0, forkedAt)).filter(({ file }) => !file.endsWith('/startup/stacks.py'))
    const shown = own.filter(
      ({ file }, i) => i === 0 || !/\/gradmesh_engine\/|^<frozen runpy>|\/torch\/nn\/modules\/module\.py$/.test(file)
    )
    const frames = shown.map(({ file, line, name }) => `${name} (${file.replace(LIBRARY, '').replace(PRIVATE_FOLDER, '')}:${line})`)
    if (frames.length > MAX_FRAMES) frames.splice(MAX_FRAMES / 2, frames.length - MAX_FRAMES + 1, '…')
    const isLoader = own.some(({ name }) => name === '_worker_loop')
    const role = index > 0 ? 'a thread of ' : isLoader ? 'a loader worker of ' : forkedAt < 0 ? '' : 'a subprocess of '
    return [{ of: [role + slot], frames }]
  })
}

/** Joins equal stacks, and puts the rarest first. Among those, the stacks that wait for another process come last. */
export function grouped(stacks: readonly Stack[]): Stack[] {
  const groups = [...Map.groupBy(stacks, ({ frames }) => frames.join('\n')).values()]
  const waits = ({ frames: [innermost = ''] }: Stack): number =>
    Number(/\((gradmesh_engine\/|torch\/distributed\/|multiprocessing\/|selectors\.py|threading\.py)/.test(innermost))
  return groups
    .map(equal => ({ of: equal.flatMap(stack => stack.of), frames: equal[0]!.frames }))
    .sort((a, b) => a.of.length - b.of.length || waits(a) - waits(b))
}

/** Returns the beginning of a sentence that the frames complete. */
export function headingOf({ of }: Stack): string {
  const named = [...new Set(of)].slice(0, MAX_NAMED)
  const others = of.length > named.length ? ` and ${of.length - named.length} more` : ''
  return `${named.join(', ')}${others} ${of.length === 1 ? 'is' : 'are'} in`
}

export function describeStack(stack: Stack): string {
  const [innermost, ...callers] = stack.frames
  return `${headingOf(stack)} ${innermost}${callers.length === 0 ? '' : `, called from ${callers.join(', ')}`}`
}

/** faulthandler writes only ASCII. */
function unescaped(text: string): string {
  return text.replace(/\\(x[a-f][\da-f]|u[\da-f]{4}|U000[\da-f]{5})/g, (_, code) =>
    String.fromCodePoint(Number.parseInt(code.slice(1), 16))
  )
}
