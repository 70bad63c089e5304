export { stateFromJson, stateToJson, toPlainJson } from '../actors/client.ts'
