"""The services Cluster and Maintenance, and gRPC's Health: members, the state of this one, and backups."""

from collections.abc import AsyncIterator
from contextlib import closing
from typing import Final

from kvstore.etcd.errors import (
    BAD_TRANSFEREE,
    LEARNER_NOT_READY,
    MEMBER_NOT_FOUND,
    NOT_LEARNER,
    PERMISSION_DENIED,
    Code,
    EtcdError,
    Status,
    unimplemented,
)
from kvstore.etcd.members import number_of
from kvstore.etcd.proto.health_pb2 import HealthCheckRequest, HealthCheckResponse
from kvstore.etcd.proto.rpc_pb2 import (
    CORRUPT,
    NONE,
    NOSPACE,
    AlarmMember,
    AlarmRequest,
    AlarmResponse,
    DefragmentRequest,
    DefragmentResponse,
    HashKVRequest,
    HashKVResponse,
    HashRequest,
    HashResponse,
    MemberAddRequest,
    MemberAddResponse,
    MemberListRequest,
    MemberListResponse,
    MemberPromoteRequest,
    MemberPromoteResponse,
    MemberRemoveRequest,
    MemberRemoveResponse,
    MemberUpdateRequest,
    MemberUpdateResponse,
    MoveLeaderRequest,
    MoveLeaderResponse,
    ResponseHeader,
    SnapshotRequest,
    SnapshotResponse,
    StatusRequest,
    StatusResponse,
)
from kvstore.etcd.service import Call, Service
from kvstore.model.primitives import Level
from kvstore.node.base.alarms import DATA_FULL, DIVERGENCE, MEMORY_LOW
from kvstore.storage.backup_files import BackupTrailer

VERSION: Final = "3.5.24"
"""The version of etcd whose API this is. From 3.5.13 on Kubernetes relies on progress requests; kubeadm wants 3.5.24,
from which on the promotion of a learner survives a restart. Nothing of 3.6 is implemented.
"""
CLUSTER_VERSION: Final = "3.5.0"


class Maintenance(Service):
    """Calls without a meaning in this store fail as `Unimplemented`."""

    async def member_list(self, request: MemberListRequest, call: Call) -> MemberListResponse:
        """The members as this node knows them. It needs no majority, so that a client can always find another node."""
        self.caller(call)
        return MemberListResponse(header=self._cluster_header(), members=self.members.all())

    async def member_add(self, request: MemberAddRequest, call: Call) -> MemberAddResponse:
        """Unsupported: a member needs a name from the start, and etcd's request has none."""
        self.caller(call)
        raise unimplemented("adding a member without a name: use kv member add NAME HOST:PORT")

    async def member_remove(self, request: MemberRemoveRequest, call: Call) -> MemberRemoveResponse:
        """Removes a member, unless it holds writes that no other member has."""
        name = self._member_name(request.ID)
        await self.store(call).remove_member(name, force=False, timeout_s=call.left_s)
        return MemberRemoveResponse(header=self._cluster_header(), members=self.members.all())

    async def member_promote(self, request: MemberPromoteRequest, call: Call) -> MemberPromoteResponse:
        """Always fails: a learner that has caught up becomes a voter by itself."""
        self.caller(call)
        member = self.members.consensus.configuration.member(self._member_name(request.ID))
        raise EtcdError(*(NOT_LEARNER if member is not None and member.voter else LEARNER_NOT_READY))

    async def member_update(self, request: MemberUpdateRequest, call: Call) -> MemberUpdateResponse:
        """Unsupported: a member that has moved is removed and added again."""
        self.caller(call)
        self._member_name(request.ID)
        raise unimplemented("changing a member's address")

    async def move_leader(self, request: MoveLeaderRequest, call: Call) -> MoveLeaderResponse:
        """Makes a member the leader."""
        await self.store(call).transfer_leader(
            self._member_name(request.targetID, BAD_TRANSFEREE), timeout_s=call.left_s
        )
        return MoveLeaderResponse(header=self.header())

    def _member_name(self, number: int, otherwise: Status = MEMBER_NOT_FOUND) -> str:
        name = self.members.name_of(number)
        if name is None:
            raise EtcdError(*otherwise)
        return name

    def _cluster_header(self) -> ResponseHeader:
        """The response header of the Cluster service, which has no revision in etcd."""
        header = self.header()
        header.ClearField("revision")
        return header

    async def status(self, request: StatusRequest, call: Call) -> StatusResponse:
        """The status of this node."""
        self.caller(call)
        status = self.members.consensus.status()
        size = self.members.size()
        unready_reason = self.node.ready()
        return StatusResponse(
            header=self.header(),
            version=VERSION,
            dbSize=size,
            dbSizeInUse=size,
            leader=self.members.leader,
            raftIndex=status.commit_index,
            raftTerm=status.term,
            raftAppliedIndex=status.applied_index,
            errors=() if unready_reason is None else (unready_reason,),
            isLearner=status.role == "learner",
        )

    async def check(self, request: HealthCheckRequest, call: Call) -> HealthCheckResponse:
        """gRPC's health check: whether this node can serve. It needs no credentials."""
        if request.service:
            raise EtcdError(Code.NOT_FOUND, "unknown service")
        ready = self.can_serve()
        return HealthCheckResponse(status=HealthCheckResponse.SERVING if ready else HealthCheckResponse.NOT_SERVING)

    async def alarm(self, request: AlarmRequest, call: Call) -> AlarmResponse:
        """The active alarms: members whose content differs, and whether this node is out of space."""
        if request.action != AlarmRequest.GET:
            raise unimplemented("activating or deactivating alarms")

        view = await self.store(call).cluster()
        active = [(CORRUPT, number_of(alarm["node"])) for alarm in view.alarms if alarm["code"] == DIVERGENCE]
        active += [
            (NOSPACE, number_of(alarm["node"])) for alarm in view.alarms if alarm["code"] in (DATA_FULL, MEMORY_LOW)
        ]
        if self.members.consensus.full and (NOSPACE, self.members.member_id) not in active:
            active.append((NOSPACE, self.members.member_id))

        alarms = [AlarmMember(memberID=member, alarm=kind) for kind, member in active if request.alarm in (NONE, kind)]
        return AlarmResponse(header=self.header(), alarms=alarms)

    async def defragment(self, request: DefragmentRequest, call: Call) -> DefragmentResponse:
        """Does nothing: obsolete files are removed at once."""
        self.caller(call)
        return DefragmentResponse(header=self.header())

    async def hash_kv(self, request: HashKVRequest, call: Call) -> HashKVResponse:
        """A hash of this member's content at a point that all members have passed, so their hashes should be equal."""
        if request.revision:
            raise unimplemented("the hash of an earlier revision")
        return HashKVResponse(header=self.header(), hash=await self._hash(call))

    async def hash(self, request: HashRequest, call: Call) -> HashResponse:
        """The same hash as `hash_kv`."""
        return HashResponse(header=self.header(), hash=await self._hash(call))

    async def _hash(self, call: Call) -> int:
        view = await self.store(call).cluster()
        own_digest = next((member.digest for member in view.members if member.name == self.node.name), None)
        if own_digest is None:
            raise EtcdError(*PERMISSION_DENIED)
        return int(str(own_digest["value"]), 16) & 0xFFFFFFFF

    async def snapshot(self, request: SnapshotRequest, call: Call) -> AsyncIterator[SnapshotResponse]:
        """A backup, for `kv snapshot restore`."""
        with closing(await self.store(call).backup(level=Level.QUORUM, timeout_s=call.left_s)) as backup:
            header = self.header()
            trailer = BackupTrailer(backup.size)
            offset = 0
            while part := await backup.read(offset):
                trailer.add(part)
                offset += len(part)
                remaining_bytes = backup.size - offset + trailer.size
                yield SnapshotResponse(header=header, remaining_bytes=remaining_bytes, blob=part)
            yield SnapshotResponse(header=header, blob=trailer.finish())
