#!/bin/bash
# Hosts for a real TiUP, made of namespaces. Needs root, overlayfs, sshd, sudo and iproute2.
#   hosts.sh up N            the control machine (number 100, user dba), and hosts 10.0.0.1 to 10.0.0.N
#   hosts.sh on K COMMAND    run a shell command as root on host K
#   hosts.sh dba COMMAND     run a shell command as dba on the control machine
#   hosts.sh off K | boot K  kill every process of a host; start it again with its files
#   hosts.sh down            end everything; the files stay in $LAB
# LAB: a directory for the hosts' files. PROGRAMS: a directory that all hosts see as /opt/programs.
# The network has no way out, and nothing outside $LAB is written.
set -eu
self=$(realpath "$0"); LAB=$(realpath -m "${LAB:?}"); export LAB
pid() { pgrep -P "$(cat "$LAB/$1.pid")"; }
on() { nsenter -t "$(pid "$1")" -n -m -p -u -i -r -w env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin "${@:2}"; }
switch() { nsenter -t "$(pid switch)" -n ip "$@"; }
off() { local p; switch link delete "v$(<"$LAB/$1.pid")" 2>/dev/null || :; p=$(pid "$1") && kill -KILL "$p" && while [ -e "/proc/$p" ]; do sleep 0.2; done; rm "$LAB/$1.pid"; }
boot() {
  rm -f "$LAB/$1/root/ready"
  setsid unshare -n -m -p -u -i -f "$self" init "$1" >"$LAB/$1.log" 2>&1 </dev/null &
  echo $! >"$LAB/$1.pid"
  until [ -e "$LAB/$1/root/ready" ]; do kill -0 $!; sleep 0.3; done
  switch link add name "v$!" up master lab type veth peer name eth0 netns "$(pid "$1")"
  on "$1" sh -c "ip link set lo up; ip address add 10.0.0.$1/24 dev eth0; ip link set eth0 address 02:00:00:00:00:$(printf %02x "$1") up"
}
case $1 in
up)
  mkdir -p "$LAB"; [ -e "$LAB/key" ] || ssh-keygen -q -t ed25519 -N '' -C lab -f "$LAB/key"
  setsid unshare -n -p -f sleep infinity >/dev/null 2>&1 </dev/null &
  echo $! >"$LAB/switch.pid"; until pid switch >/dev/null; do sleep 0.2; done
  switch link add name lab up type bridge
  for k in 100 $(seq "$2"); do boot "$k"; done
  on 100 sh -c 'id dba >/dev/null 2>&1 || useradd -m -u 2000 -s /bin/bash dba
    echo "dba ALL=(ALL) NOPASSWD:ALL" >/etc/sudoers.d/dba; install -o dba -m 600 /dev/stdin /home/dba/root.key' <"$LAB/key" ;;
init)
  h=$LAB/$2; mkdir -p "$h"/{root,local/bin}; mount --bind "$h/root" "$h/root"; cd "$h/root"
  mkdir -p dev proc sys home srv mnt old opt/programs root/.ssh run var/{log,mail}; mkdir -p -m 1777 tmp var/tmp
  for d in bin sbin lib lib64; do ln -sfn usr/$d $d; done; ln -sfn /run var/run
  for d in usr etc; do
    mkdir -p $d "$h/$d"{,.work}
    mount -t overlay lab -o "lowerdir=/$d,upperdir=$h/$d,workdir=$h/$d.work" $d
  done
  mount --bind "$h/local" usr/local; mount --bind -o ro "${PROGRAMS:?}" opt/programs
  mount --rbind /dev dev; mount -t tmpfs lab dev/shm; mount -t tmpfs -o mode=755 lab run; mkdir run/sshd
  mount -t proc lab proc; mount -t sysfs -o ro lab sys
  install "${self%/*}/systemctl" usr/bin/systemctl; cp "$LAB/key.pub" root/.ssh/authorized_keys
  hostname "h$2.invalid"; rm -f etc/{hosts,resolv.conf,environment} etc/profile.d/*
  { echo 127.0.0.1 localhost; for k in 100 $(seq 9); do echo "10.0.0.$k h$k.invalid"; done; } >etc/hosts
  printf '%s\n' NO_GCE_CHECK=true AWS_EC2_METADATA_DISABLED=true >etc/environment
  [ -e etc/ssh/lab_key ] || ssh-keygen -q -t ed25519 -N '' -f etc/ssh/lab_key
  printf '%s\n' 'HostKey /etc/ssh/lab_key' 'UsePAM yes' 'AuthenticationMethods publickey' 'Subsystem sftp internal-sftp' >etc/ssh/sshd_config
  sed -i /pam_motd/d etc/pam.d/sshd
  pivot_root . old; umount -l /old
  exec env -i /bin/bash -c '/usr/sbin/sshd -E /var/log/sshd; touch /ready; while :; do sleep 1d; done' ;;
on) on "$2" bash -c "$3" ;;
dba) on 100 su - dba -c "$2" ;;
off | boot) "$1" "$2" ;;
down) for f in "$LAB"/*.pid; do off "$(basename "$f" .pid)"; done ;;
esac
