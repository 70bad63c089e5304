import { randomUUID } from 'node:crypto'
import { rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { z } from 'zod'
import { type ActorType, actor, call, type Deployments, parseAddress, readPolicy, type TurnContext } from '../../actors/index.ts'
import { AdmissionError } from '../../common/index.ts'
import { type Caller, type NodeAgent, submitJob } from '../../jobs/index.ts'
import type { NodeService } from '../service-types.ts'
import { type JobName, NamedJobs } from './named-jobs.ts'

export const TRAINING_ACTOR = 'gradmesh-training'

export interface SpecContext {
  /** This node. The jobs that are submitted to it belong to the actor. */
  node: NodeService
  /** For a deployed actor, the only files and folders of the node that the options may name. */
  readable: string[] | undefined
  /** The path of a folder that may be created for files of the job. It is removed after the submission. */
  scratch: string
  /** Returns the id of another job of the actor. @throws NotFoundError */
  jobNamed(name: string): Promise<string>
  warn(message: string): void
}

/** Turns the options of `train()` into a specification. The library supplies it, because it lies above the node. */
export type SpecResolver = (options: Record<string, unknown>, context: SpecContext) => Promise<unknown>

interface TrainingInit {
  node: NodeAgent['components']
  deployments: Deployments
  service: Promise<NodeService>
  resolveSpec: SpecResolver
}

interface Rights {
  name: JobName
  caller: Caller
  readable: string[] | undefined
}

const optionsSchema = z.record(z.string(), z.unknown(), "expected the options of train(), such as { model: 'lenet', data: 'digits' }")
const followSchema = z.strictObject({ from: z.int().nonnegative().optional() }).nullish()

/** Defines the actor through which other actors use jobs. It keeps nothing, and runs on the node of its caller, whose files a job names. */
export function trainingActor(init: TrainingInit): ActorType<any> {
  const { node, deployments, service, resolveSpec } = init
  const jobs = new NamedJobs(node)
  const jobOf = (context: TurnContext<unknown>): Promise<string> => jobs.find(rightsOf(init, context).name)
  return actor(TRAINING_ACTOR, {
    reentrant: true,
    idle: 10_000,
    calls: {
      submit: call(optionsSchema, (context, options) => {
        const { name, caller, readable: granted } = rightsOf(init, context)
        const scratch = join(tmpdir(), `gradmesh-job-${randomUUID()}`)
        const readable = granted && [...granted, scratch]
        // A job that names itself must not wait for its own submission.
        const jobNamed = (other: string): Promise<string> => jobs.find({ ...name, name: other }, { awaitsSubmission: false })
        const warn = (message: string): void => deployments.actorLogger(name.caller, node.logger).warn(`job ${name.name}: ${message}`)
        const submit: NodeService['submit'] = probe => submitJob(node, probe, undefined, { caller, readable })
        const spec = async (): Promise<unknown> =>
          resolveSpec(options, { node: forActor(await service, submit), readable, scratch, jobNamed, warn })
        return jobs.submit(name, { options, spec, caller, readable, warn, cleanUp: () => rm(scratch, { recursive: true, force: true }) })
      }),
      status: async context => (await service).job(await jobOf(context)),
      follow: call(followSchema, async function* (context, options) {
        yield* (await service).follow(await jobOf(context), { ...options, signal: context.signal })
      }),
      async stop(context) {
        const { name, caller } = rightsOf(init, context)
        await (await service).stop(await jobs.find(name), { caller, signal: context.signal })
      }
    }
  })
}

/** A registered actor is part of the node's own program. A deployed one needs a grant. @throws AdmissionError */
function rightsOf({ node: { mesh, runtime }, deployments }: TrainingInit, { caller: address, from, key }: TurnContext<unknown>): Rights {
  if (address === undefined || from !== mesh.peer)
    throw new AdmissionError('only a handler or a run loop may call Training, and only on its own node; a program calls train()')
  const { actor } = parseAddress(address)
  const name = { caller: address, name: key }
  const owner = `actor:${actor}`.slice(0, 64)
  if (runtime.registered.includes(actor)) return { name, caller: { name: owner, role: 'admin' }, readable: undefined }
  const { jobs = [] } = readPolicy(mesh.records)
  if (!jobs.includes(actor))
    throw new AdmissionError(`the policy denies jobs to ${actor}; to allow them, run: mesh policy --jobs ${actor} --add`)
  const readable = deployments.sandboxes.readableBy(actor)
  return { name, caller: { name: owner, role: 'submit' }, readable }
}

/** `strategy: 'auto'` submits a job of its own to time the steps, which must not have more rights than the actor. */
function forActor(service: NodeService, submit: NodeService['submit']): NodeService {
  // The mesh must not take a temporary copy for results that their owner has fetched.
  const file: NodeService['file'] = (job, name, options) => service.file(job, name, { ...options, purpose: 'temporary' })
  return new Proxy(service, {
    get(target, property) {
      const member = property === 'submit' ? submit : property === 'file' ? file : Reflect.get(target, property)
      return typeof member === 'function' ? member.bind(target) : member
    }
  })
}
