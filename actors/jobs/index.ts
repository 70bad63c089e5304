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
export * from './types.ts'
export * from './worker.ts'
