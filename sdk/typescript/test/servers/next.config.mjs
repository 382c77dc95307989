export default {
  turbopack: { root: import.meta.dirname },
  // The build would otherwise look for newer releases on the network.
  experimental: { agentUpgrade: false },
};
