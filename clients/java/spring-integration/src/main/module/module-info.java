module redlockd.spring.integration {
  requires transitive redlockd.client;
  requires transitive spring.context;
  requires transitive spring.integration.core;

  exports redlockd.spring;
}
