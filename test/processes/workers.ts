import type { ClusterNode, Watch } from './cluster.ts'

/** Returns the trainers that have reported a step. In an asynchronous job with `--worker node`, those are the leaders. */
export function reportingTrainers(watch: Watch): string[] {
  return [...new Set(watch.events.flatMap(e => (e.type === 'metrics' ? e.trainer : [])))]
}

/** Kills the first of a node's trainers, in the order of their names, that `isVictim` accepts. It returns the names of the others. */
export async function killTrainer(node: ClusterNode, isVictim: (trainer: string, index: number) => boolean): Promise<string[]> {
  const named = (await node.client.status()).trainers.flatMap(({ trainer, pid }) => (trainer === undefined ? [] : { trainer, pid }))
  const trainers = named.toSorted((a, b) => (a.trainer < b.trainer ? -1 : 1))
  const victim = trainers.find(({ trainer }, index) => isVictim(trainer, index))!
  process.kill(victim.pid, 'SIGKILL')
  return trainers.flatMap(other => (other === victim ? [] : other.trainer))
}
