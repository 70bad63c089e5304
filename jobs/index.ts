/**
 * @packageDocumentation
 *
 * Everything that is true of any job: its record, the queue, the coordinator that keeps its workers running, its files and events, the
 * sample ledger, and the agent that does one node's part. A {@link JobKind} supplies the rest.
 *
 * @example
 * const node = await startEmbedded({ trainers: 2, kinds: [wordCount] })
 * const { job } = await node.submit({ kind: 'word-count', trainers: 2, path: 'corpus.txt' })
 * for await (const event of node.follow(job)) console.log(event)
 */
export { Coordinator, type HeartbeatReply, Node } from './actors.ts'
export { type AgentInit, NodeAgent } from './agent/agent.ts'
export { ended } from './agent/completion.ts'
export { recordForWorkers } from './agent/data-consent.ts'
export { drainStatus } from './agent/drain-status.ts'
export { JobService } from './agent/job-service.ts'
export { IdleWatch } from './agent/leaving/idle.ts'
export { IDLE_FEATURE } from './agent/leaving/last-copies.ts'
export type { AgentContext, LocalJob } from './agent/local-job.ts'
export { workerAddresses } from './agent/local-workers.ts'
export { relaysFor } from './agent/node-actor.ts'
export { localCaller } from './agent/owners.ts'
export { completeSubmission, type JobOrigin, newJobId, submitJob } from './agent/submission.ts'
export { featuresOf, nodesSupporting, releaseOf, supports } from './compatibility.ts'
export { Environments } from './environments/environments.ts'
export { uploadFolderOf, uploadsFolderOf, withReplaced } from './files/upload-folder.ts'
export type * from './kind.ts'
export { collectMachineUse } from './machine-use.ts'
export { type AnyJobRecord, blockSchema, commonSpecFields, jobRecordCodec, jobRecordFields, parseSpec } from './records.ts'
export { filePieceSchema, JobBackup, savedJobSchema } from './retention/backup.ts'
export { type Content, contentOf } from './store/content.ts'
export type { ContentStore } from './store/content-store.ts'
export * from './types.ts'
export { totalsSchema } from './usage/totals-core.ts'
export { version } from './version.ts'
export * from './worker.ts'
