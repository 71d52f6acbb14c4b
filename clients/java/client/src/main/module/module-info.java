// Describes the jar after relocation, so the build adds it to that jar instead of compiling it.
module redlockd.client {
  requires java.logging;
  requires java.naming;
  requires jdk.unsupported;
  requires org.slf4j;
  // Gson and Netty use these if they are present.
  requires static java.sql;
  requires static jdk.jfr;

  exports redlockd;

  uses redlockd.shaded.io.grpc.LoadBalancerProvider;
  uses redlockd.shaded.io.grpc.ManagedChannelProvider;
  uses redlockd.shaded.io.grpc.NameResolverProvider;
  uses redlockd.shaded.io.grpc.ServerProvider;
  uses redlockd.shaded.io.grpc.netty.shaded.io.netty.bootstrap.ChannelInitializerExtension;

  // The module path ignores META-INF/services. PackagingTest compares these with those files.
  provides redlockd.shaded.io.grpc.LoadBalancerProvider with
      redlockd.shaded.io.grpc.util.SecretRoundRobinLoadBalancerProvider$Provider,
      redlockd.shaded.io.grpc.util.OutlierDetectionLoadBalancerProvider,
      redlockd.shaded.io.grpc.util.RandomSubsettingLoadBalancerProvider,
      redlockd.shaded.io.grpc.internal.PickFirstLoadBalancerProvider;
  provides redlockd.shaded.io.grpc.ManagedChannelProvider with
      redlockd.shaded.io.grpc.netty.shaded.io.grpc.netty.NettyChannelProvider,
      redlockd.shaded.io.grpc.netty.shaded.io.grpc.netty.UdsNettyChannelProvider;
  provides redlockd.shaded.io.grpc.NameResolverProvider with
      redlockd.shaded.io.grpc.netty.shaded.io.grpc.netty.UdsNameResolverProvider,
      redlockd.shaded.io.grpc.internal.DnsNameResolverProvider;
  provides redlockd.shaded.io.grpc.ServerProvider with
      redlockd.shaded.io.grpc.netty.shaded.io.grpc.netty.NettyServerProvider;
}
