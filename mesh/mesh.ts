import { hostname } from 'node:os'
import { decode, encode } from '@ipld/dag-cbor'
import {
  AbortedError,
  AdmissionError,
  createRng,
  DRAINING,
  GradmeshError,
  InvalidParametersError,
  orAborted,
  orTimeout,
  silentLogger,
  systemClock,
  UnreachableError
} from '../common/index.ts'
import { Absences } from './absences.ts'
import { type Authority, CLOCK_TOLERANCE_MS, formatDuration, hasRetiredKey, type RunCheck } from './admission/index.ts'
import { AGREEMENT_PROTOCOL, createAgreement } from './agreement/index.ts'
import { BlackHoles } from './black-holes.ts'
import { allowForLoad } from './busy-members.ts'
import { type Capabilities, checkFeatures, createCapabilityBoard, MAX_PUBLISHED_TRAINERS, nodesOutOfStep } from './capabilities/index.ts'
import { claimRole, isClientMember, roleBytes, serveClients } from './clients.ts'
import { Connections } from './connections.ts'
import { createControl } from './control/index.ts'
import { CatchUpService, Duplicates, Witness } from './copies/index.ts'
import { detectCrashes } from './crash-detection.ts'
import { deleteCredentials, resolveCredentials, saveCredentials } from './credentials.ts'
import { checkAddress } from './host.ts'
import { HostNames, rewritingLogger } from './host-names.ts'
import { loadIdentity, verifySignature } from './identity/index.ts'
import { Invites, WITHDRAWAL } from './invites.ts'
import { announced, joinByInvite, waitForFirstContact } from './joining.ts'
import { KeyRotation, ROTATION } from './key-rotation.ts'
import { hostOnLastPort } from './last-port.ts'
import { MemberLog } from './member-log.ts'
import { signAsMember, verifyMember } from './member-signature.ts'
import { defaultMembershipSettings, MEMBERSHIP_PROTOCOL, type Member, Membership } from './membership/index.ts'
import type { Mesh, MeshInit } from './mesh-types.ts'
import { overload } from './overload.ts'
import { defaultListenAddresses, isLoopback } from './own-addresses.ts'
import { Records } from './records/index.ts'
import { Refusals } from './refusals.ts'
import { Reachability } from './relay/reachability.ts'
import { createRevocations } from './revocation.ts'
import type { KeyValue } from './state/index.ts'
import { storageProblem, watchStorage } from './storage-health.ts'
import { serveSurveys } from './survey.ts'

/** How often the node polls its own addresses. There is no event for a new cable or a new DHCP lease. */
const ADDRESS_POLL_INTERVAL_MS = 2000
/** The timeout for each step of sending a leave notice. */
const LEAVE_TIMEOUT_MS = 2000
/** How long a start waits for a connected node to become a member. */
const FIRST_SYNC_MS = 1000
/** How long a node keeps the connection of a client that does not answer. */
const CLIENT_PATIENCE_MS = 600_000
/** How long a start waits for the mesh's records, and a client for any node. */
const FIRST_RECORDS_MS = 10_000
/** The number of members that are asked to confirm that they received a leave notice. */
const LEAVE_WITNESSES = 8
const GOODBYE_PROTOCOL = '/gradmesh/goodbye/1.0.0'
/** The maximum number of multiaddrs in an invite. */
const INVITE_ADDRESSES = 12

/**
 * Starts a node and connects it to its mesh. It uses the first of these that exists: an invite, a saved membership, a shared key file, or
 * an invite from another node on this machine. Otherwise it creates a new mesh.
 *
 * @throws AdmissionError if the invite is malformed, expired or refused, or if the saved membership is no longer valid
 * @throws UnreachableError if a joining node cannot reach any member
 * @throws InUseError if a listening address is in use
 */
export async function startMesh(init: MeshInit, options: { signal?: AbortSignal } = {}): Promise<Mesh> {
  const { state, isClient = false } = init
  claimRole(state, isClient)
  const { signal } = options
  checkFeatures(init.features ?? [])
  const plainLogger = (init.logger ?? silentLogger).child('mesh')
  const logger = rewritingLogger(plainLogger, text => names.rewrite(text))
  const wallClock = init.wallClock ?? Date.now
  const membershipKv = state.kv('membership')
  const identity = loadIdentity(state.kv('identity'))
  const invite = init.invite ?? process.env['GRADMESH_INVITE']
  const known = { identity, membership: membershipKv, keyFile: init.keyFile, wallClock }
  let credentials = resolveCredentials({ ...known, invite })
  const peers = init.peers ?? []
  const invited = credentials.source === 'founded' && peers.length === 0 ? await init.neighbour?.() : undefined
  if (invited !== undefined) credentials = resolveCredentials({ ...known, invite: invited })
  if (credentials.source === 'founded' && peers.length > 0) {
    throw new AdmissionError(
      `this node is not a member of the mesh at ${peers[0]}; join it with --invite (run 'mesh invite' on a member to get one)`
    )
  }
  if (credentials.source === 'founded' && isClient) {
    throw new InvalidParametersError(
      'a client needs a running mesh; start a node on this machine with mesh join, or set GRADMESH_INVITE to an invite from a member'
    )
  }
  for (const address of peers) checkAddress(address)
  const names = new HostNames(state.kv(`hosts/${credentials.authority.mesh}`), plainLogger)
  const withHostNames = (error: Error): Error => Object.assign(error, { message: names.rewrite(error.message) })
  const warnings = [...credentials.warnings]
  for (const warning of warnings) logger.warn(warning)
  const warn = (line: string) => {
    if (warnings.includes(line) || warnings.length >= 100) return
    warnings.push(line)
    logger.warn(line)
  }

  const authority = withSaveOnAdopt(credentials.authority, () => saveCredentials(membershipKv, authority))
  const ready = Promise.withResolvers<void>()
  const listen = init.listen ?? defaultListenAddresses()
  // Until the node is running, it has not found any other member.
  let isWaiting = (): boolean => credentials.source !== 'founded'
  let relaysOf: Mesh['relaysOf'] = () => []
  if (init.trustState === true && state.history.behind === 'copied') state.history.trust()
  const witness = new Witness({ state, marks: state.kv(`marks/${authority.mesh}`), logger })
  const duplicates = new Duplicates({ state, logger, hostName: peer => names.name(peer) })
  const runs: RunCheck = {
    introduce: peer => witness.introduce(peer),
    check: (connection, introduction) => duplicates.admit(connection, witness.meet(connection.remotePeer.toString(), introduction))
  }
  const hostOn = (listen: string[]) =>
    hostOnLastPort(
      {
        authority,
        listen,
        announce: init.announce ?? [],
        mdns: init.mdns ?? true,
        logger,
        hold: ready.promise,
        runs,
        isWaiting: () => isWaiting(),
        ...(init.relay !== false && { relay: init.relay ?? {} }),
        relaysOf: peer => relaysOf(peer)
      },
      state.kv('listen')
    )
  // If the default IPv6 address does not work, fall back to IPv4 only.
  const host = await hostOn(listen).catch(error => {
    if (init.listen !== undefined || listen.length === 1) throw error
    return hostOn(listen.slice(0, 1))
  })
  const cleanups: (() => void | Promise<void>)[] = [() => host.stop()]
  const stopAll = async () => {
    for (const stop of cleanups.splice(0).reverse()) await stop()
  }
  if (!listen.every(isLoopback) && host.addresses().every(isLoopback))
    warn('this machine has no address but loopback: nodes on other machines cannot reach this one until it has another')
  host.onRefused((peer, _error, _direction, address) => names.learnRefused(peer, address))
  const refusals = new Refusals({
    host,
    logger,
    clock: systemClock,
    // A node that joins with an invite throws the refusal instead.
    isWaiting: () => authority.chain() !== undefined && isWaiting(),
    onOtherMesh(other) {
      if (credentials.source === 'founded')
        warn(`another mesh (${other}) is on this network; to join it instead, run 'mesh leave' and join with an invite from it`)
    }
  })
  try {
    await duplicates.attach(host)
    if (signal?.aborted) throw new AbortedError('starting the node was aborted')
    if (credentials.source === 'invite') await joinByInvite(host, credentials, peers, signal)
    saveCredentials(membershipKv, authority)
    return await run()
  } catch (error) {
    await stopAll()
    if (error instanceof GradmeshError) withHostNames(error)
    if (invited === undefined || !(error instanceof UnreachableError) || membershipKv.get('mesh') !== undefined) throw error
    // The node that gave the invite has just stopped, or runs in a container that shares no network with this node.
    logger.warn(`creating a new mesh instead: ${error.message}`)
    const { neighbour: _, ...alone } = init
    return startMesh(alone, options)
  }

  async function run(): Promise<Mesh> {
    const random = createRng(`${identity.peer}/${state.boot}/${wallClock()}`)
    const clock = systemClock
    const started = clock.now()
    const { forgetAfter } = { ...defaultMembershipSettings, ...init.membership }
    const store = (name: string) => state.kv(`${name}/${authority.mesh}`)
    const address = (peer: string) => membership.member(peer)?.addresses ?? []

    const connections = new Connections({
      host,
      clock,
      random: random.fork('connections'),
      logger,
      remembered: store('addresses'),
      lost: store('lost-addresses'),
      peers: [...peers, ...credentials.addresses],
      wanted: () => membership.members().filter(m => m.peer !== identity.peer && (m.state === 'alive' || m.state === 'suspect'))
    })
    /** Returns the remembered members that are not in this run's view. */
    const absent = () => connections.remembered().flatMap(({ peer }) => (membership.member(peer) === undefined ? [peer] : []))
    const send = (protocol: string) => (peer: string, bytes: Uint8Array) =>
      connections.whenConnected(peer, address(peer), () => control.notify(peer, protocol, bytes))

    const control = await createControl({ host, addresses: address, logger })
    cleanups.push(() => control.stop())
    control.handle(GOODBYE_PROTOCOL, () => new Uint8Array(0))

    const membership = new Membership({
      self: identity.peer,
      epoch: nextEpoch(store('life'), wallClock()),
      addresses: announced(host),
      version: roleBytes(isClient),
      settings: init.membership,
      logger: logger.child('membership'),
      ports: {
        clock: overload.clock(),
        random: random.fork('membership'),
        send: (peer, bytes) => blackHoles.allows(peer) && send(MEMBERSHIP_PROTOCOL)(peer, bytes),
        reconnect: (peer, addresses) => connections.offer(peer, addresses),
        sign: bytes => identity.sign(bytes),
        verify: verifySignature
      }
    })
    const clients = new Set(isClient ? [identity.peer] : [])
    membership.onChange(({ change, member }) => {
      if (change !== 'forgotten' && isClientMember(member)) clients.add(member.peer)
      else clients.delete(member.peer)
    })
    const nodes = () => membership.members().filter(({ peer }) => !clients.has(peer))
    const liveNodes = () => membership.alive().filter(peer => !clients.has(peer))
    const onNodes: Mesh['onMembers'] = callback => membership.onChange(event => isClientMember(event.member) || callback(event))
    serveClients(control)
    let ownAddresses = new Set(announced(host))
    let clockOffset = wallClock() - clock.now()
    const pollAddressesAndClock = () => {
      const addresses = announced(host)
      membership.setAddresses(addresses)
      names.learnMember(identity.peer, addresses, addresses[0])
      if (addresses.some(address => !ownAddresses.has(address))) host.rediscover()
      ownAddresses = new Set(addresses)
      const step = wallClock() - clock.now() - clockOffset
      if (Math.abs(step) > CLOCK_TOLERANCE_MS) {
        clockOffset += step
        // Clocks are compared when a connection is made, so the earlier comparisons no longer hold.
        logger.warn(
          `this machine's clock has jumped ${step > 0 ? 'forward' : 'back'} by ${formatDuration(Math.abs(step))}, so the node reconnects`
        )
        board.publish({})
        for (const peer of host.peers()) void host.disconnect(peer)
        connections.retry()
      }
      cancelPoll = clock.setTimer(ADDRESS_POLL_INTERVAL_MS, pollAddressesAndClock)
    }
    let cancelPoll = clock.setTimer(ADDRESS_POLL_INTERVAL_MS, pollAddressesAndClock)
    cleanups.push(() => cancelPoll())
    cleanups.push(() => membership.stop())
    const blackHoles: BlackHoles = new BlackHoles({
      host,
      membership,
      clock: overload.clock(),
      logger,
      hostName: peer => names.name(peer),
      onReleased: peer => syncWith(peer)
    })
    cleanups.push(() => blackHoles.stop())
    control.onNotify(MEMBERSHIP_PROTOCOL, (from, bytes) => blackHoles.allows(from) && membership.receive(from, bytes))

    const registers = store('agreement')
    const agreement = await createAgreement({
      self: identity.peer,
      logger: logger.child('agreement'),
      ports: {
        clock: overload.clock(),
        random: random.fork('agreement'),
        send: (peer, bytes) => blackHoles.allows(peer) && send(AGREEMENT_PROTOCOL)(peer, bytes),
        store: {
          load: () => registers.entries(),
          persist: async (key, value) => registers.put(key, value),
          remove: async key => registers.delete(key)
        }
      }
    })
    cleanups.push(() => agreement.stop())
    control.onNotify(AGREEMENT_PROTOCOL, (from, bytes) => blackHoles.allows(from) && agreement.receive(from, bytes))

    const isNode = (peer: string) => membership.member(peer) !== undefined && host.connection(peer) !== undefined
    const records = new Records({
      authority,
      control,
      peers: () => host.peers().filter(isNode),
      allMembersUp: () => allMembersUp(),
      clock,
      random: random.fork('records'),
      wallClock,
      kv: store('records'),
      deferFlush: state.deferFlush,
      logger
    })
    cleanups.push(() => records.stop())

    // Every node persists jobs, so that they outlive the node that accepted them and a restart of the whole mesh.
    records.define('job', { owner: 'first', kept: true })
    // Without the extra capacity, no job could finish once the queue is full.
    records.define('job-control', { owner: 'any', kept: true, room: 2 })
    // Without the extra capacity, jobs would fail at their next checkpoint once the queue is full.
    records.define('job-files', { owner: 'any', kept: true, defersFlush: true, room: 2 })
    // Without the extra capacity, no job could be pinned or deleted once the queue is full.
    records.define('job-retention', { owner: 'any', kept: true, room: 2 })
    records.define('job-usage', { owner: 'any', kept: true, defersFlush: true, room: 2 })
    records.define('node-drain', { owner: 'any', kept: true, room: 2 })
    records.define('deployment', { owner: 'any', kept: true })
    records.define('actor-policy', { owner: 'any', kept: true })
    // Without the extra capacity, a node that has filled the store could not be revoked.
    records.define('actor-policy-history', { owner: 'any', kept: true, room: 3 })
    const revocations = createRevocations({ records, authority, host, clock, wallClock, lasting: [WITHDRAWAL, ROTATION] })
    cleanups.push(() => revocations.stop())
    const absences = new Absences({ authority, membership, connections, records, logger })
    cleanups.push(() => absences.stop())
    const others = () => {
      const alive = membership.alive()
      const all = [...nodes(), ...absences.list()].map(({ peer }) => ({ peer, isAlive: alive.includes(peer) }))
      return all.filter(({ peer }) => peer !== identity.peer && !absences.isGone(peer))
    }
    // A node that has joined since another one died knows it only by its records.
    const allMembersUp = (): boolean =>
      others().every(({ peer }) => isNode(peer) && membership.member(peer)?.state === 'alive') &&
      nodesOutOfStep(records, wallClock()).every(peer => absences.isGone(peer))
    const survey = serveSurveys({ control, records, others, knownNodes: () => names.nodes() })
    const invites = new Invites({ authority, records, state, logger, survey })
    const key = new KeyRotation({ authority, records, host, logger, survey })
    cleanups.push(() => key.stop())
    if (credentials.source === 'key' && authority.retired(authority.chain()!.leaf.issuer) !== undefined)
      warn(`the key in ${init.keyFile} has been replaced by mesh key rotate, and admits no new nodes; give this node the new key file`)

    const board = createCapabilityBoard({
      records,
      clock,
      logger,
      isClient,
      own: {
        peer: identity.peer,
        node: state.name,
        hostname: init.hostname ?? hostname(),
        release: init.release,
        features: [...(init.features ?? [])],
        devices: init.devices ?? [],
        fabrics: init.fabrics ?? [{ kind: 'tcp', device: 'tcp' }],
        labels: init.labels ?? {},
        free: (init.devices ?? []).map(d => d.id)
      }
    })
    cleanups.push(
      () => board.stop(),
      watchStorage({ state, board, clock, logger }),
      ...allowForLoad({ board, membership, overload, clock })
    )
    const storageProblems = () =>
      liveNodes().flatMap(peer => {
        const fault = board.get(peer)?.storageFault
        return fault === undefined ? [] : [storageProblem(peer, fault)]
      })

    const isCertifiedNode = (peer: string) => host.certificate(peer)?.leaf.role === 'node'
    const connectedNodes = () => host.peers().filter(peer => isCertifiedNode(peer) && !clients.has(peer))
    const catchUp = new CatchUpService({
      self: identity.peer,
      state,
      control,
      agreement,
      records,
      board,
      clock,
      logger,
      reachable: () => [...new Set([...liveNodes(), ...connectedNodes()])].filter(peer => peer !== identity.peer),
      isGone: peer => absences.isGone(peer),
      expectsNotices: () => witness.expectsNotices(),
      hostName: peer => names.name(peer)
    })
    cleanups.push(
      () => catchUp.stop(),
      witness.start({
        control,
        clock,
        peers: connectedNodes,
        members: () => connections.remembered().flatMap(({ peer }) => (absences.isGone(peer) ? [] : [peer])),
        onOutdated: () => catchUp.begin(),
        onMisled: peer => void catchUp.setAside(peer)
      }),
      duplicates.report(records)
    )

    const behindNat = init.behindNat ?? (init.announce?.length ? false : undefined)
    const reachability = new Reachability({ host, membership, board, clock, logger, behindNat })
    cleanups.push(() => reachability.stop())
    relaysOf = peer => reachability.relaysOf(peer)

    const memberLog = new MemberLog(logger, clock)
    const learnAddress = (peer: string) => names.learnMember(peer, address(peer), host.connection(peer)?.remoteAddr.toString())
    names.learnMember(identity.peer, announced(host), announced(host)[0])
    names.learnCapabilities(board.get(identity.peer) as Capabilities)
    cleanups.push(
      () => memberLog.stop(),
      board.on(capabilities => {
        const { peer } = capabilities
        names.learnCapabilities(capabilities)
        if (isNode(peer) && !clients.has(peer)) learnAddress(peer)
        memberLog.flush(peer)
      }),
      onNodes(event => {
        const { peer } = event.member
        if (peer === identity.peer) return
        if (event.change === 'forgotten') names.forgetMember(peer)
        else learnAddress(peer)
        memberLog.changed(event, board.get(peer)?.labels)
      })
    )

    // A node with an invite has been admitted by a member. A node with a key has certified itself, so no member may know of it yet.
    let expectsFirstContact =
      credentials.source !== 'invite' && (credentials.source === 'key' || peers.length + credentials.addresses.length > 0)
    // A connection is not enough: the other node may be unable to exchange membership messages with this one.
    const hasLivePeer = () =>
      connectedNodes().some(peer => membership.member(peer)?.state === 'alive' || membership.member(peer)?.state === 'suspect')
    isWaiting = () => !hasLivePeer() && (expectsFirstContact || connections.remembered().length > 0)
    // A node that its mesh refuses for having skipped a release must still be able to start with the release in between. Its folder is
    // therefore marked only once a member has accepted it, or if it knows no member.
    const markMigrated = () => {
      try {
        state.markMigrated()
      } catch (error) {
        logger.warn(`the format version cannot be written to the state folder: ${(error as Error).message}`)
      }
    }
    if (connections.remembered().length === 0) markMigrated()
    const firstRecords = Promise.withResolvers<void>()
    const syncWith = (peer: string) => {
      if (!isCertifiedNode(peer)) return
      witness.greet(peer)
      membership.join([peer])
      records
        .compare(peer)
        .then(firstRecords.resolve, error => logger.debug(`cannot compare records with ${peer}: ${(error as Error).message}`))
    }
    // Disconnecting fails the pending requests to a dead member. The state is checked a moment later because a restarted member is reported
    // as dead and then immediately as alive.
    const disconnectIfDead = (peer: string): void => {
      clock.setTimer(0, () => membership.member(peer)?.state === 'dead' && void host.disconnect(peer))
    }
    // A client that computes for a while looks dead, and would lose the replies to its calls with its connection.
    const silentClients = new Map<string, () => void>()
    const waitForClient = ({ peer, state }: Member): void => {
      silentClients.get(peer)?.()
      silentClients.delete(peer)
      if (state !== 'dead') return
      const giveUp = (): void => {
        silentClients.delete(peer)
        void host.disconnect(peer)
      }
      silentClients.set(peer, clock.setTimer(CLIENT_PATIENCE_MS, giveUp))
    }
    cleanups.push(
      () => silentClients.forEach(cancel => void cancel()),
      detectCrashes(host, membership),
      host.onPeer((peer, connected) => {
        if (connected) syncWith(peer)
        else {
          membership.hint(peer)
          connections.check()
        }
      }),
      membership.onChange(({ change, member }) => {
        if (member.peer === identity.peer) return
        if (isClientMember(member)) return waitForClient(member)
        if (member.state === 'alive') expectsFirstContact = false
        if (change === 'joined') markMigrated()
        if (change === 'left') connections.forget(member.peer)
        else if (change === 'forgotten') connections.lose(member.peer)
        else if (member.state === 'alive') connections.remember(member.peer, member.addresses)
        if (change === 'dead') disconnectIfDead(member.peer)
        if (change === 'joined' || change === 'alive' || change === 'dead' || change === 'left') connections.check()
      }),
      host.onDiscovered((peer, addresses) => connections.found(peer, addresses))
    )

    let stopping: Promise<void> | undefined
    const stop = () => (stopping ??= isClient ? sayGoodbye().finally(stopAll) : stopAll())
    const mesh: Mesh = {
      peer: identity.peer,
      name: authority.mesh,
      source: credentials.source,
      isClient,
      host,
      membership,
      agreement,
      records,
      catchUp,
      invites,
      key,
      warnings,
      removed: Promise.race([revocations.removed, duplicates.displaced]).then(withHostNames),
      handle: control.handle,
      handleStream: control.handleStream,
      onNotify: control.onNotify,
      request: control.request,
      stream: control.stream,
      notify(peer, protocol, message) {
        if (peer === identity.peer || host.connection(peer) !== undefined) return control.notify(peer, protocol, message)
        return connections.whenConnected(peer, address(peer), () => control.notify(peer, protocol, message))
      },
      addresses: () => host.addresses(),
      members: nodes,
      missing: () => (clock.now() - started > forgetAfter ? [] : absent()),
      absent: () => absences.list(),
      announceStop: () => absences.announceStop(),
      // A node that leaves the mesh announces no stop, but has the label.
      hasStopped: peer => absences.hasAnnouncedStop(peer) || board.get(peer)?.labels[DRAINING] !== undefined,
      allMembersUp,
      alive: options => (options?.withClients ? membership.alive() : liveNodes()),
      connected: () => connectedNodes().filter(isNode),
      relaysOf,
      onBlackHole: callback => blackHoles.onFound(callback),
      onMembers: onNodes,
      capabilities: peer => board.get(peer),
      hostName: peer => names.name(peer),
      withHostNames: message => names.rewrite(message),
      knownNodes: () => names.nodes(),
      isWaiting,
      hasRetiredKey: () => refusals.hasRetiredKey() || hasRetiredKey(authority.chain()!.links, authority.retired),
      problems() {
        const folders = [...storageProblems(), ...catchUp.problems(liveNodes()), ...duplicates.problems()]
        return [...folders, ...refusals.problems(), ...reachability.problems()].map(problem => names.rewrite(problem))
      },
      publishCapabilities: update => board.publish(update),
      onCapabilities: callback => board.on(callback),
      invite({ ttl, once = false, short = false } = {}) {
        return invites.create(inviteAddresses(once), { ttl, once, short })
      },
      certifyTrainer(peer, lifetime) {
        const certificate = authority.certifyTrainer(peer, lifetime)
        const { trainers = [], devices } = board.get(identity.peer) as Capabilities
        // The list has room for each device's current trainer and for several before it.
        const room = Math.min(MAX_PUBLISHED_TRAINERS, 4 * Math.max(1, devices.length))
        if (!trainers.includes(peer)) board.publish({ trainers: [...trainers, peer].slice(-room) })
        return certificate
      },
      sign: bytes => signAsMember(authority, bytes),
      verify: (bytes, signed) => verifyMember(authority, bytes, signed),
      revoke: peer => revocations.revoke(peer),
      async leave(options = {}) {
        if (options.signal?.aborted) throw new AbortedError('leaving was aborted')
        // The leave notice only goes to known members, so a node that has just joined waits until it knows the nodes it is connected to.
        const hasUnknownPeers = () => connectedNodes().some(peer => membership.member(peer) === undefined)
        for (let waited = 0; hasUnknownPeers() && waited < LEAVE_TIMEOUT_MS; waited += 20)
          await new Promise(resolve => setTimeout(resolve, 20))
        absences.depart()
        await sayGoodbye()
        deleteCredentials(membershipKv)
        for (const { peer } of connections.remembered()) connections.forget(peer)
        await stop()
      },
      stop
    }
    await init.prepare?.(mesh)
    ready.resolve()
    connections.start()
    cleanups.push(() => connections.stop())
    if (isClient) {
      await waitUntil(() => connectedNodes().length > 0, FIRST_RECORDS_MS)
      if (connectedNodes().length === 0)
        throw new UnreachableError('no node of the mesh answers this client; start one with mesh join, or pass a new invite (mesh invite)')
    }
    membership.start()
    for (const peer of host.peers()) syncWith(peer)
    catchUp.start()
    // A member that disappeared while this node was down is forgotten after the same delay as a dead one. An isolated node keeps them
    // all, because it may need any of them to reconnect.
    const forgetAbsent = () => {
      if (liveNodes().length > 1) for (const peer of absent()) connections.lose(peer)
      cancelForgetting = clock.setTimer(forgetAfter, forgetAbsent)
    }
    let cancelForgetting = clock.setTimer(forgetAfter, forgetAbsent)
    cleanups.push(() => cancelForgetting())
    if (credentials.source !== 'founded') {
      const contact = waitForFirstContact(host, [...peers, ...credentials.addresses], connections.remembered().length > 0, signal)
      await Promise.race([contact, duplicates.displaced.then(error => Promise.reject(error))])
    }
    // The first membership messages follow the connection by a moment, and the caller should not report that the node is waiting.
    await waitUntil(() => hasLivePeer() || connectedNodes().length === 0, isClient ? FIRST_RECORDS_MS : FIRST_SYNC_MS)
    // The caller may at once use a deployment, a job or the devices of another node.
    if (hasLivePeer()) {
      const late = () => warn("the mesh's deployments and jobs have not all arrived yet, so some may not be found at first")
      await orTimeout(orAborted(firstRecords.promise, 'starting the node', signal), FIRST_RECORDS_MS, late)
    }
    return mesh

    async function waitUntil(isDone: () => boolean, timeoutMs: number): Promise<void> {
      for (let waited = 0; !isDone() && waited < timeoutMs; waited += 10) {
        if (signal?.aborted) throw new AbortedError('starting the node was aborted')
        await new Promise(resolve => setTimeout(resolve, 10))
      }
    }

    /** Sends the leave notice, which holds until the next start. */
    async function sayGoodbye(): Promise<void> {
      await membership.leave()
      await control.flush({ signal: AbortSignal.timeout(LEAVE_TIMEOUT_MS) })
      // Closing a connection can discard data in flight. A reply proves that the earlier messages on that connection have arrived.
      const witnesses = host.peers().filter(isNode).slice(0, LEAVE_WITNESSES)
      await Promise.allSettled(
        witnesses.map(peer => control.request(peer, GOODBYE_PROTOCOL, new Uint8Array(0), { deadline: LEAVE_TIMEOUT_MS }))
      )
    }

    /** Returns this node's addresses and one address each of some other members, so that the invite still works if this node is gone. */
    function inviteAddresses(onlyOwn: boolean): string[] {
      const own = announced(host)
      const others = nodes().filter(m => !onlyOwn && m.peer !== identity.peer && m.state === 'alive' && m.addresses.length > 0)
      // A joining node tries the addresses in order, and most cannot dial a node behind NAT.
      const relays = relaysOf(identity.peer).flatMap(relay => relay.addresses.slice(0, 1))
      return [...new Set([...relays, ...own.slice(0, 4), ...others.map(m => m.addresses[0]!)])].slice(0, INVITE_ADDRESSES)
    }
  }
}

/** Wraps `authority` so that `save` is called whenever a member issues a certificate to this node. */
function withSaveOnAdopt(authority: Authority, save: () => void): Authority {
  return {
    ...authority,
    adopt(bytes) {
      authority.adopt(bytes)
      save()
    }
  }
}

/** Returns a membership epoch that is greater than those of all earlier runs, even if the clock was set back. */
function nextEpoch(store: KeyValue, now: number): number {
  const last = store.get('epoch')
  const epoch = Math.max(Math.floor(now), last === undefined ? 0 : (decode(last) as number) + 1)
  store.put('epoch', encode(epoch))
  return epoch
}
