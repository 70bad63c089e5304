import { encode } from '@ipld/dag-cbor'
import { z } from 'zod'
import type { Control } from './control/index.ts'
import { decodeChecked } from './decode-checked.ts'
import type { Records } from './records/index.ts'

/** Makes a member fetch the sender's records. It answers with the nodes that it has ever seen as members. */
const SURVEY_PROTOCOL = '/gradmesh/survey/1.0.0'
const TIMEOUT_MS = 10_000

const replySchema = z.array(z.string().max(64)).max(8192)

export interface SurveyInit {
  control: Control
  records: Pick<Records, 'compare'>
  /** Returns the other members that have not left, including those that are down. */
  others(): { peer: string; isAlive: boolean }[]
  knownNodes(): string[]
}

/** Which members have this node's records, and so apply a change to the rules of admission. */
export interface Survey {
  /** The nodes that this node or any answering member has seen as members. */
  known: Set<string>
  /** The members that are down or did not answer. */
  silent: string[]
}

/** Answers surveys, and returns a function that makes one. */
export function serveSurveys({ control, records, others, knownNodes }: SurveyInit): (signal?: AbortSignal) => Promise<Survey> {
  control.handle(SURVEY_PROTOCOL, async (_, { from, signal }) => {
    await records.compare(from, { signal })
    return encode(knownNodes())
  })
  return async signal => {
    const survey: Survey = { known: new Set(knownNodes()), silent: [] }
    const ask = async (peer: string): Promise<void> => {
      try {
        const reply = await control.request(peer, SURVEY_PROTOCOL, new Uint8Array(0), { signal, deadline: TIMEOUT_MS })
        for (const node of decodeChecked(replySchema, reply, `${peer} sent a malformed list of nodes`)) survey.known.add(node)
      } catch (error) {
        if (signal?.aborted) throw error
        survey.silent.push(peer)
      }
    }
    await Promise.all(others().map(({ peer, isAlive }) => (isAlive ? ask(peer) : survey.silent.push(peer))))
    return survey
  }
}
