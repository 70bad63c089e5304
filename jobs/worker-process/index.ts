/** What runs in a worker's process, whatever the kind of its job. This entry point does not load a node's agent or coordinator. */

export { readStacks } from '../stacks/read.ts'
export { describeStack, grouped } from '../stacks/text.ts'
export { BasicWorker } from './basic-worker.ts'
export { Heartbeats } from './heartbeats.ts'
export { Notices } from './notices.ts'
export { processLogger } from './process-logger.ts'
export { RecentDelay } from './recent-delay.ts'
export { type PrintedLine, ScriptOutput } from './script-output.ts'
