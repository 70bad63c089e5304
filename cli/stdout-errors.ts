/**
 * Says what becomes of a command whose output is not taken. A reader or terminal that has gone ends it, as the end of a terminal does; a full
 * disk does not, since what is under way is worth more than its log.
 */
export function mindStdout(host: NodeJS.Process): void {
  let unread = false
  let lost = false
  host.stdout.on('error', (error: NodeJS.ErrnoException) => {
    const { code, message } = error
    if (code === 'EPIPE' || code === 'EIO') {
      unread ||= code === 'EPIPE'
      // What is under way may have something to save.
      if (!host.emit('SIGHUP', 'SIGHUP')) host.exit(1)
    } else if (!unread && !lost) {
      lost = true
      host.stderr.write(`error: the output cannot be written, but the work goes on: ${message}\n`)
    }
  })
  host.on('exit', () => {
    // A reader that goes away (`| head`) wants no more lines; that is no failure.
    if (unread) host.exitCode = 0
    else if (lost) host.exitCode ||= 1
  })
}
