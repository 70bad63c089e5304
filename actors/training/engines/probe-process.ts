// Started with the name of an execution provider: runs one small session on it, or says in one line why not.
import { runSession } from './probe.ts'

try {
  await runSession(process.argv[2] ?? 'cpu')
  process.exit(0)
} catch (error) {
  console.error((error as Error).message.split('\n')[0])
  process.exit(1)
}
