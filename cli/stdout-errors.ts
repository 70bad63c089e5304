/**
 * Handles write errors on stdout. A closed pipe or terminal stops the command, as SIGHUP does. A full disk does not, because the work in
 * progress is worth more than its log.
 */
export function handleStdoutErrors(host: NodeJS.Process): void {
  let unread = false
  let lost = false
  host.stdout.on('error', (error: NodeJS.ErrnoException) => {
    const { code, message } = error
    if (code === 'EPIPE' || code === 'EIO') {
      unread ||= code === 'EPIPE'
      // Give the running command a chance to save its work.
      if (!host.emit('SIGHUP', 'SIGHUP')) host.exit(1)
    } else if (!unread && !lost) {
      lost = true
      host.stderr.write(`error: the output cannot be written, but the command continues: ${message}\n`)
    }
  })
  host.on('exit', () => {
    // A reader that closes the pipe, as `| head` does, is not a failure.
    if (unread) host.exitCode = 0
    else if (lost) host.exitCode ||= 1
  })
}
