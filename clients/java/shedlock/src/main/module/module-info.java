module redlockd.shedlock {
  requires transitive net.javacrumbs.shedlock.core;
  requires transitive redlockd.client;
  requires org.slf4j;

  exports redlockd.shedlock;
}
