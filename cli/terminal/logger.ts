import type { Logger } from '../../common/index.ts'
import { plain } from '../../common/text/index.ts'
import type { Output } from './output.ts'

export type Level = 'debug' | 'info' | 'warn' | 'error'

const order: Record<Level, number> = { debug: 0, info: 1, warn: 2, error: 3 }

/** Returns a logger for an in-process node that writes messages of level `least` and above to stderr, unless they match `omitted`. */
export function nodeLogger(output: Output, least: Level, omitted?: RegExp, component = ''): Logger {
  const at =
    (level: Level) =>
    (message: string, fields: Record<string, unknown> = {}) => {
      if (order[level] < order[least] || omitted?.test(message)) return
      output.log({ level, component, message: plain(message), ...fields })
    }
  return {
    debug: at('debug'),
    info: at('info'),
    warn: at('warn'),
    error: at('error'),
    child: name => nodeLogger(output, least, omitted, component === '' ? name : `${component}:${name}`)
  }
}
