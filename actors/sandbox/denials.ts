import { dirname } from 'node:path'

/** The properties of Node's errors that identify what was denied. */
interface Denial extends Error {
  code?: unknown
  syscall?: unknown
  permission?: unknown
  resource?: unknown
  errors?: unknown
}

/** Causes are followed to this depth. */
const MAX_DEPTH = 4

/**
 * Returns a function that rewrites a denial in place, so that it names the `mesh policy` command that grants the access. Node's own
 * message advises a command-line flag, which the user of a deployed actor cannot set. Other errors are left as they are.
 *
 * @param names - all actors of the bundle: they share a process, so each of them needs the grant
 */
export function denialExplainer(names: string[]): (error: unknown) => void {
  const explained = new WeakMap<Error, string>()
  const sharers = names.length > 1 ? " to the module's actors, which share a process" : ''

  const advice = ({ code, syscall, permission, resource }: Denial): string | undefined => {
    const command = (flag: string, suffix = '') =>
      names.length === 0
        ? 'a module has no grants while mesh deploy loads it, so move this into create() or a method and grant it with mesh policy'
        : `to allow it${sharers}, start the node with --allow-grants and run: mesh policy ${flag} ${quoted(names.map(name => name + suffix).join(','))} --add`
    const offline = `the policy denies network access; ${command('--network')}`
    if (code !== 'ERR_ACCESS_DENIED') return undefined
    const path = String(resource || 'PATH')
    switch (permission) {
      case 'FileSystemRead':
        return `the policy denies reading ${path}; ${command('--read', `=${path}`)}`
      case 'FileSystemWrite':
        // A grant needs a path that exists, and the file may not exist yet.
        return `the policy denies writing ${path}; ${command('--write', `=${dirname(path)}`)}`
      case 'ChildProcess':
        return `the policy denies starting programs; ${command('--child-processes')}`
      case 'Addon':
        return `cannot load an addon because the policy grants it none; ${command('--addons')}`
      case 'Net':
        return offline
      case undefined:
        return syscall === undefined ? undefined : offline
      default:
        return `deployed actors cannot use ${String(permission)}, and mesh policy has no grant for it; register the actor in a program instead`
    }
  }

  const explain = (error: unknown, depth: number): string | undefined => {
    if (!(error instanceof Error) || depth > MAX_DEPTH) return undefined
    if (explained.has(error)) return explained.get(error)
    const { cause, errors } = error as Denial
    const own = advice(error)
    // fetch() and other wrappers hide the denial in their cause.
    const inner = [cause, ...(Array.isArray(errors) ? errors : [])].map(item => explain(item, depth + 1)).find(text => text !== undefined)
    const text = own ?? inner
    if (text === undefined) return undefined
    const message = own ?? `${error.message}: ${text}`
    Reflect.set(
      error,
      'stack',
      error.stack?.replace(error.message, () => message)
    )
    Reflect.set(error, 'message', message)
    // Node repeats its own advice in an error under this key.
    if (Reflect.get(error, 'errno') instanceof Error) Reflect.deleteProperty(error, 'errno')
    explained.set(error, text)
    return text
  }

  return error => void explain(error, 0)
}

function quoted(argument: string): string {
  return /^[\w,=/.@+-]+$/.test(argument) ? argument : `'${argument.replaceAll("'", `'\\''`)}'`
}
