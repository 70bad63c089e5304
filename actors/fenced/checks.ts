import { MalformedError } from '../../common/index.ts'
import type { Position, ReplicaReply, ReplicaRequest } from './replica-core.ts'
import type { ReplicationMessage } from './snapshot-transfer.ts'

/** Validates a replication message, except for its blocks. @throws MalformedError */
export function checkMessage(from: string, message: unknown): asserts message is ReplicationMessage {
  const { request, reply } = (message ?? {}) as { request?: ReplicaRequest; reply?: ReplicaReply }
  const body = request ?? reply
  const numbered =
    typeof body?.name === 'string' && body.name.includes('/') && Number.isSafeInteger(body.epoch) && Number.isSafeInteger(body.round)
  if (!numbered || (request === undefined ? reply?.kind === 'state' && !isValidReplica(reply) : !isValidRequest(request)))
    throw new MalformedError(`malformed replication message from ${from}`)
}

function isValidRequest(request: ReplicaRequest): boolean {
  switch (request.kind) {
    case 'read':
      return true
    case 'append':
      return isPosition(request.after) && isLog(request.entries)
    case 'install':
      return 'base' in request && Number.isSafeInteger(request.seq) && isLog(request.log)
    case 'copy':
      return isValidReplica(request)
    default:
      return false
  }
}

function isValidReplica(copy: { base: unknown; held: Position; log: Uint8Array[] }): boolean {
  return 'base' in copy && isPosition(copy.held) && isLog(copy.log)
}

function isLog(log: unknown): boolean {
  return Array.isArray(log) && log.every(entry => entry instanceof Uint8Array)
}

function isPosition(value: Position | undefined): boolean {
  return Number.isSafeInteger(value?.epoch) && Number.isSafeInteger(value?.seq)
}
