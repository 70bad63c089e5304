import type { Command } from 'commander'
import { plain } from '../../common/text/index.ts'
import type { Context } from '../context.ts'
import { nodeCommand } from '../options.ts'
import { HostLookup } from '../terminal/hosts.ts'

interface RecoverFlags {
  node?: string
  force: boolean
}

export function recoverCommand(context: Context): Command {
  return nodeCommand('recover', 'recover a job or an actor that has permanently lost the majority of its voters')
    .argument('<job|actor>', "a job's id, or an actor's address, NAME/KEY")
    .option('--force', 'accept the loss of any changes that only the missing nodes held', false)
    .action((target: string, flags: RecoverFlags) => (target.includes('/') ? recoverActor : recoverJob)(context, target, flags))
}

async function recoverJob(context: Context, name: string, { node, force }: RecoverFlags): Promise<void> {
  const { client } = await context.node(node, { job: name })
  const { job, generation, epoch, missing } = await client.recoverJob(name, { force })
  const { output } = context
  const hosts = missing.map(({ host }) => plain(host)).join(', ')
  output.record({ type: 'job-recovered', job, generation, epoch, missing: missing.map(({ peer }) => peer) })
  output.line(`job ${job} no longer waits for ${hosts}; ${context.mesh} logs ${job} shows its progress`)
  if (generation !== null) output.line('it continues from the trainers that are left, or else from the newest checkpoint on a live node')
  output.warn(`a missing node may rejoin this mesh, but do not run it cut off from this mesh: it could train a second copy of the job`)
}

async function recoverActor(context: Context, actor: string, { node, force }: RecoverFlags): Promise<void> {
  const { client } = await context.node(node)
  const { epoch, survivors, from, missing } = await client.recover(actor, { force })
  const { output } = context
  output.record({ type: 'recovered', actor, epoch, survivors, from: from ?? null, missing })
  const host = await new HostLookup(client).namesOf([...survivors.map(s => s.peer), ...missing])
  const lost = missing.map(host).join(', ')
  output.line(`${actor} continues in epoch ${epoch} with the replicas on ${survivors.map(s => host(s.peer)).join(', ')}`)
  output.warn(
    from === undefined
      ? `these nodes have no state of ${actor}: all of its state is lost unless a missing node comes back`
      : `any changes acknowledged after change ${from.seq} of epoch ${from.epoch} are lost, because only ${lost} held them`
  )
  output.warn(`if a missing node is still running ${actor}, the actor now runs twice: keep ${lost} off the mesh`)
}
