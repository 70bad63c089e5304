// Runs one small session on the execution provider named in the first argument. On failure, it prints a one-line reason.
import { runSession } from './probe.ts'

try {
  await runSession(process.argv[2] ?? 'cpu')
  process.exit(0)
} catch (error) {
  console.error((error as Error).message.split('\n')[0])
  process.exit(1)
}
