import type { Logger } from '../../common/index.ts'

/** Returns a logger that writes to standard error, which the supervising node copies to its own log. */
export function processLogger(): Logger {
  const write = (level: string, message: string) => process.stderr.write(`${level} ${message}\n`)
  const logger: Logger = {
    debug: m => process.env['GRADMESH_DEBUG'] !== undefined && write('debug', m),
    info: m => write('info', m),
    warn: m => write('warn', m),
    error: m => write('error', m),
    child: () => logger
  }
  return logger
}
