// One `mesh train`, and the events of which scenarios consist. Each event waits until the trainers show that it has taken effect.
import { globSync } from 'node:fs'
import type { Command, Host, Result } from '../hosts/index.ts'
import { until } from '../processes/cluster.ts'
import { Gate } from './gate.ts'
import type { Lab } from './lab.ts'
import { VARIABLES } from './traits.ts'

const TIMEOUT_MS = 120_000

type Role = 'submitter' | 'other'

export class Job {
  /** The run's folder, relative to the project. */
  readonly #out: string
  readonly #lab: Lab
  readonly #project: string
  readonly #name: string
  readonly #argv: string[]
  readonly #gate = new Gate()
  readonly #commands: Command[] = []
  #result: Result | undefined

  constructor(lab: Lab, project: string, run: number, argv: string[]) {
    this.#out = `runs/job-${run}`
    this.#lab = lab
    this.#project = project
    this.#name = `${project}-${run}`
    this.#argv = argv
    lab.gate = this.#gate
  }

  /** Returns all that the user has been told. */
  log(): string {
    return this.#commands.map(command => command.output()).join('')
  }

  /** Trains the first epoch on both nodes, or on the one that is not drained, or on the `only` one that `--where` allows. */
  async start({ drained, only, submitterSlots = 1 }: { drained?: Role; only?: Role; submitterSlots?: number } = {}): Promise<void> {
    await this.#lab.setSubmitterSlots(submitterSlots)
    const roles = ['submitter', 'other'] as const
    for (const role of roles) await this.#lab.setDrained(this.#lab[role], role === drained)
    const [script, ...args] = this.#argv
    const where = only === undefined ? [] : ['--where', `name=${only}`]
    this.#follow(['train', script!, '--name', this.#name, '--out', this.#out, ...where, '--env', 'RATE', '--', ...args])
    const first = only ?? roles.find(role => role !== drained)!
    await this.#trains(this.#lab[first], (only ?? drained) === undefined || submitterSlots > 1 ? 'together' : 'alone')
    await this.#endEpoch()
  }

  async join(role: Role): Promise<void> {
    await this.#lab.setDrained(this.#lab[role], false)
    await this.#trains(this.#lab[role], 'together')
    await this.#endEpoch()
  }

  async drain(role: Role): Promise<void> {
    await this.#lab.setDrained(this.#lab[role], true)
    await this.#trains(this.#peerOf(role), 'alone')
    await this.#endEpoch()
  }

  /** Both nodes train a branch, and meet again. The other's branch may fail instead. */
  async cut({ winner }: { winner: Role }): Promise<void> {
    const [ahead, behind] = [this.#lab[winner], this.#peerOf(winner)]
    await this.#copiesCheckpoint()
    this.#gate.slowHost = behind
    this.#lab.network.drop(behind)
    const [, goesOn] = await Promise.all([this.#trains(this.#lab.submitter, 'alone'), this.#otherGoesOn()])
    if (goesOn) await this.#until(`${winner} to get ahead`, () => this.#gate.stepOf(ahead) > this.#gate.stepOf(behind) + 4)
    this.#lab.network.heal(behind)
    await this.#trains(behind, 'together')
    this.#gate.slowHost = undefined
    await this.#endEpoch()
  }

  /** The submitter loses power, and with it the command. It returns after the other has ended an epoch alone. */
  async rebootSubmitter(): Promise<void> {
    const { submitter } = this.#lab
    await this.#copiesCheckpoint()
    submitter.powerOff()
    await this.#commands[0]!.ended
    this.#result = undefined
    const goesOn = await this.#otherGoesOn()
    if (goesOn) await this.#endEpoch()
    submitter.powerOn()
    await this.#lab.startNode(submitter)
    if (!goesOn) this.#follow(['logs', this.#name])
    await this.#trains(submitter, 'together')
    if (goesOn) this.#follow(['logs', this.#name])
  }

  /** Lets the job run to its end, and throws unless it succeeds. */
  async finish(): Promise<void> {
    const succeeds = () => this.#until('its successful end', () => this.#result?.code === 0)
    this.#gate.endAllEpochs()
    await succeeds()
    if (this.#commands.length === 1) return
    this.#follow(['fetch', this.#name, '--out', this.#out])
    await succeeds()
  }

  #follow(args: string[]): void {
    const command = this.#lab.submitter.start(['mesh', ...args], { cwd: this.#project, env: VARIABLES })
    this.#commands.push(command)
    this.#result = undefined
    void command.ended.then(result => (this.#result = result))
  }

  #peerOf(role: Role): Host {
    return role === 'other' ? this.#lab.submitter : this.#lab.other
  }

  /** A job without a checkpoint may fail with its submitter. test/interop/attach/files/lost-saves.test.ts covers that. */
  async #copiesCheckpoint(): Promise<void> {
    const [, job] = /job (\w+), results in/.exec(this.log())!
    const { stateDir } = this.#lab.nodes.get(this.#lab.other)!
    await this.#until('the copy of a checkpoint', () => globSync(`jobs/${job}/checkpoints/*/*`, { cwd: stateDir }).length >= 2)
  }

  /** Waits until the other host trains alone, or has failed the job. */
  async #otherGoesOn(): Promise<boolean> {
    const { other, nodes } = this.#lab
    const [, job] = /job (\w+), results in/.exec(this.log())!
    const count = () => this.#gate.steps.filter(step => step.host === other && step.isAlone).length
    const before = count()
    const hasFailed = async () => (await nodes.get(other)!.client.job(job!)).state === 'failed'
    await until('other to train alone', async () => count() >= before + 2 || (await hasFailed()), TIMEOUT_MS)
    return count() >= before + 2
  }

  async #endEpoch(): Promise<void> {
    const end = this.#gate.endEpoch()
    await this.#until('the next epoch', () => this.#gate.steps.some(({ step }) => step > end))
  }

  async #trains(host: Host, how: 'alone' | 'together'): Promise<void> {
    const count = () => this.#gate.steps.filter(step => step.host === host && step.isAlone === (how === 'alone')).length
    const before = count()
    await this.#until(`${host.name} to train ${how}`, () => count() >= before + 2)
  }

  async #until(what: string, condition: () => boolean): Promise<void> {
    await until(what, () => condition() || this.#result !== undefined, TIMEOUT_MS)
    if (!condition()) throw new Error(`the command ended with ${this.#result!.code} while the test waited for ${what}`)
  }
}
