@0xe5c1f0a47b3d9268;
# The part of Cap'n Proto's RPC protocol that a caller needs. Numbers and sizes are those of its rpc.capnp, and what a
# caller never looks into is an AnyPointer.

struct Message {
  union {
    unimplemented @0 :Message;
    abort @1 :Exception;
    call @2 :Call;
    return @3 :Return;
    finish @4 :Finish;
    resolve @5 :AnyPointer;
    release @6 :AnyPointer;
    obsoleteSave @7 :AnyPointer;
    bootstrap @8 :Bootstrap;
  }
}

struct Bootstrap {
  questionId @0 :UInt32;
}

struct Call {
  questionId @0 :UInt32;
  target @1 :Target;
  interfaceId @2 :UInt64;
  methodId @3 :UInt16;
  params @4 :Payload;
}

struct Target {
  importedCap @0 :UInt32;
}

struct Return {
  answerId @0 :UInt32;
  releaseParamCaps @1 :Bool = true;
  union {
    results @2 :Payload;
    exception @3 :Exception;
    canceled @4 :Void;
    resultsSentElsewhere @5 :Void;
    takeFromOtherQuestion @6 :UInt32;
    acceptFromThirdParty @7 :AnyPointer;
  }
  noFinishNeeded @8 :Bool;
}

struct Finish {
  questionId @0 :UInt32;
  releaseResultCaps @1 :Bool = true;
}

struct Payload {
  content @0 :AnyPointer;
  capTable @1 :List(Capability);
}

struct Capability {
  union {
    none @0 :Void;
    senderHosted @1 :UInt32;
  }
}

struct Exception {
  reason @0 :Text;
  obsoleteIsCallersFault @1 :Bool;
  obsoleteDurability @2 :UInt16;
  type @3 :UInt16;  # 0: failed, 1: overloaded, 2: disconnected, 3: unimplemented
}
